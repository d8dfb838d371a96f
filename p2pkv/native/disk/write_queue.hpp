// The arena blocks that wait to be written to a lower tier, and what became of earlier attempts. The blocks are not pinned.
// Each is tracked once and swept after its eviction, so the arena bounds the size. Not thread-safe.
#pragma once
#include <list>
#include <unordered_map>

#include "store.hpp"

namespace p2pkv::disk {

// What follows a write attempt, as in p2pkv.agent.tiers.demotion.
enum class FollowUp : uint8_t { forget, retry_now, retry_if_offered, never_again, lost };

class WriteQueue {
  public:
    // Queue the blocks, except those that are queued, being written, or never to be written again.
    void add(const store::Blocks& blocks);
    // Stop tracking the blocks, so that they are neither written nor reported as lost.
    void cancel(const store::Blocks& blocks);
    // Cancel all blocks that are not being written.
    void clear();

    // Return the next block that is still in memory, or null.
    const store::Block* front();
    // Take up to `most` blocks of one namespace from the front. The caller must pass them to `finish`.
    store::Blocks take(size_t most);
    void finish(const store::Blocks& blocks, std::string_view follow_ups);
    // Move the first blocks to the back, but at most half of the queue.
    void rotate();

    // Forget evicted blocks. The time is amortized over the additions.
    void sweep();
    // Return the blocks that were found evicted before their write, by namespace.
    std::vector<store::BlockRange> take_lost();
    // The number of queued blocks. It includes evicted ones until they are swept.
    size_t size() const { return queued_.size(); }
    size_t tracked() const { return entries_.size(); }

  private:
    enum class Stage : uint8_t { queued, writing, failed, settled };
    struct Entry {
        store::BlockRef block;
        Stage stage;
    };
    using Entries = std::list<Entry>;

    Entries& list_of(Stage stage) { return stage == Stage::queued ? queued_ : stage == Stage::writing ? writing_ : attempted_; }
    void move(Entries::iterator entry, Stage stage, bool to_front = false);
    void erase(Entries::iterator entry, bool lost);
    bool erase_if_evicted(Entries::iterator entry);

    Entries queued_, writing_, attempted_;
    std::unordered_map<const store::Block*, Entries::iterator> entries_;
    std::unordered_map<uint64_t, store::BlockRange> lost_;
    size_t queued_swept_ = 0, attempted_swept_ = 0;  // the lists' sizes after their last sweeps
};

}  // namespace p2pkv::disk
