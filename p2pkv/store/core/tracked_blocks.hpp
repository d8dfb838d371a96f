// The eviction advisor's table (p2pkv/store/eviction/advisor.py): translates a policy's index keys into the store's blocks.
//
// A block is *kept* while the policy counts it as cached. A block that a lookup missed is *expected* until it is stored or
// its time is up, or *rejected* if the policy evicts it before that. Not thread-safe.
#pragma once
#include <array>
#include <deque>
#include <list>

#include "../../index/core/flat_map.hpp"
#include "store.hpp"

namespace p2pkv::store {

class LeafPolicy;

class TrackedBlocks {
  public:
    using IndexKeys = std::span<const uint64_t>;

    explicit TrackedBlocks(Store& store) : store_(store) {}
    TrackedBlocks(const TrackedBlocks&) = delete;

    // Keep a prompt's blocks, and take them out of the eviction queues. Expect the missing ones `until` a time that never
    // decreases, and return their number. Throws std::invalid_argument unless each key has a hash.
    size_t track(uint64_t space, KeySpan hashes, IndexKeys keys, double until);
    // Keep the victims among a prompt's blocks again, and take them out of the eviction queue.
    void recall(IndexKeys keys);
    // A policy that knows all protections selects protected blocks only if it has no others, so the store follows its choice.
    void set_knows_protection(bool knows) { knows_protection_ = knows; }
    // Stop keeping and expecting blocks, without queueing them.
    void forget(IndexKeys keys);
    // Forget about `most` blocks of retired or dropped namespaces, here and in the policy. Returns their number.
    size_t forget_retired(LeafPolicy& policy, size_t most, double now);
    // Stop waiting for blocks, and queue the rejected ones for eviction.
    void on_stored(IndexKeys keys);
    void expire(double now);
    // Among the next `count` victims, spare the kept blocks and queue the others. See Store::choose_next.
    size_t queue_untracked(uint64_t space, size_t count, std::optional<uint64_t> colder_than);
    // Queue the policy's victims, or reject those that are expected. Returns the number of slots that this frees.
    size_t queue_victims(IndexKeys victims, double now);

    // Return one byte per key: 1 if the block is kept.
    std::vector<uint8_t> keeps(IndexKeys keys) const;
    bool is_rejected(uint64_t key) const;
    // Return whether a victim of the policy is still needed in the store, or has yet to arrive.
    bool is_queued(uint64_t key) const;
    // Return the hashes of kept or queued blocks and set their namespace, or return nothing unless all are known in one.
    std::vector<std::string_view> hashes(IndexKeys keys, uint64_t* space) const;

    // Reconcile a restored policy with the unqueued blocks of these namespaces' slot sizes.
    void begin_restore(LeafPolicy& policy, const std::vector<uint64_t>& spaces, double now);
    // Keep up to `count` more of the blocks that the policy has cached, and return whether any are left.
    bool restore(size_t count);

    size_t kept() const { return kept_; }
    size_t expected() const { return awaited_ - rejected_; }
    size_t rejected() const { return rejected_; }
    // The number of the latest prompt's blocks that have yet to arrive, even if they were rejected.
    size_t latest_awaited() const { return latest_ == nullptr ? 0 : latest_->awaited; }

  private:
    struct Hash {
        explicit Hash(std::string_view hash = {}) : size(static_cast<uint8_t>(hash.copy(data, kKeyBytesMax))) {}
        std::string_view view() const { return {data, size}; }
        uint8_t size;
        char data[kKeyBytesMax];
    };
    // The blocks of a prompt from its first missing one. It exists while any of them is awaited.
    struct Arrival {
        uint64_t space;
        double until;
        std::vector<uint64_t> keys;
        std::vector<Hash> hashes;
        size_t awaited = 0;
        std::list<Arrival>::iterator self;
    };
    struct Entry {
        uint64_t space = 0;
        Arrival* arrival = nullptr;  // set while the block is expected or rejected
        bool kept = false;
        bool rejected = false;
        bool listed = false;  // in `victims_`
        Hash hash{};
    };
    // Blocks that were queued together. Their entries stay until the store has evicted them, so that they can be forwarded.
    struct Victims {
        uint64_t space;
        std::vector<std::pair<uint64_t, Entry*>> blocks;
    };
    using Shard = index::FlatMap<Entry*>;

    static size_t shard_of(uint64_t key) { return key * 0x9e3779b97f4a7c15 >> 58; }
    Entry* find(uint64_t key) const;
    template <class Visit>
    void each(IndexKeys keys, Visit&& visit) const;
    Entry& keep(Entry* entry, uint64_t key, uint64_t space, std::string_view hash);
    void stop_awaiting(Entry& entry);
    void release(Arrival& arrival);
    void erase_if_unused(uint64_t key, Entry& entry);
    void queue_again(const Arrival& arrival);
    void sweep_victims();

    Store& store_;
    bool knows_protection_ = false;
    std::array<Shard, 64> shards_;  // each grows on its own, so that no resize stalls the event loop
    std::deque<Entry> entries_;
    std::vector<Entry*> unused_;
    std::list<Arrival> arrivals_;  // oldest first
    std::deque<Victims> victims_;
    const Arrival* latest_ = nullptr;
    Blocks restored_;
    size_t kept_ = 0, awaited_ = 0, rejected_ = 0;
};

}  // namespace p2pkv::store
