// The arena blocks that wait to be written to a lower tier, and what became of earlier attempts. The blocks are not pinned.
// Each is tracked once and swept after its eviction, so the arena bounds the size. Not thread-safe.
#pragma once
#include <array>
#include <list>
#include <map>
#include <unordered_map>
#include <utility>

#include "store.hpp"

namespace p2pkv::disk {

// Both are documented in p2pkv.store.tier.
enum class FollowUp : uint8_t { forget, retry_now, retry_if_offered, never_again, lost, remember };
enum class Priority : uint8_t { required, reused_due, reused_early, due, early };

// A block waits as a candidate until the caller schedules it with its prompt. Required blocks need no scheduling.
class WriteQueue {
  public:
    // Queue the blocks or raise their priority, unless they are being written or never to be written again.
    void add(const store::Blocks& blocks, Priority priority);
    // Return up to `most` candidates of one namespace, starting with the oldest or the newest.
    store::Blocks candidates(Priority priority, size_t most, bool newest);
    // Append blocks to the order of writing. They need not be candidates.
    void schedule(const store::Blocks& blocks, Priority priority);
    // Make all scheduled blocks candidates again.
    void unschedule();
    // Remove those of the blocks that are candidates. If `is_loss`, their eviction is still reported.
    void dismiss(const store::Blocks& blocks, bool is_loss);
    // Stop tracking the blocks, so that they are neither written nor reported as lost.
    void cancel(const store::Blocks& blocks);
    // Cancel all blocks that are not being written.
    void clear();

    // Return the next block to write, or null. It may have been evicted.
    const store::Block* front();
    // Take up to `most` blocks of one namespace from the front. The caller must pass them to `finish`.
    store::Blocks take(size_t most);
    void finish(const store::Blocks& blocks, std::string_view follow_ups);

    // Forget evicted blocks. The time is amortized over the additions.
    void sweep();
    // Return the blocks that were found evicted or moved before their write, by namespace and priority.
    using Lost = std::map<std::pair<uint64_t, Priority>, store::BlockRange>;
    Lost take_lost() { return std::exchange(lost_, {}); }
    // The number of queued blocks. It includes evicted ones until they are swept.
    size_t size() const { return entries_.size() - writing_.size() - attempted_.size(); }
    // The number of blocks that `take` can return.
    size_t ready() const { return queued_[0].size() + scheduled_.size(); }
    size_t tracked() const { return entries_.size(); }

  private:
    enum class Stage : uint8_t { queued, scheduled, writing, failed, written, settled };
    struct Entry {
        store::BlockRef block;
        Stage stage;
        Priority priority;
    };
    using Entries = std::list<Entry>;

    Entries& list_of(Stage stage, Priority priority);
    Entries& next_list() { return queued_[0].empty() ? scheduled_ : queued_[0]; }
    Entries::iterator track(const store::BlockRef& block, Priority priority);
    void move(Entries::iterator entry, Stage stage, Priority priority, bool to_front = false);
    void erase(Entries::iterator entry, bool lost);
    bool erase_if_evicted(Entries::iterator entry);

    std::array<Entries, static_cast<size_t>(Priority::early) + 1> queued_;  // by priority
    Entries scheduled_, writing_, attempted_;
    std::unordered_map<const store::Block*, Entries::iterator> entries_;
    Lost lost_;
    size_t queued_swept_ = 0, attempted_swept_ = 0;  // the lists' sizes after their last sweeps
};

}  // namespace p2pkv::disk
