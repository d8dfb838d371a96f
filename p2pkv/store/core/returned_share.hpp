// The share of a store within which the blocks of returned prompts are exempt from eviction. See docs/eviction.md.
//
// The share adapts like the target size of ARC (Megiddo and Modha, FAST '03). It remembers a sample of the evicted blocks,
// and a block that is stored again shows which kind should have had more room. All sizes count whole slots.
#pragma once
#include <algorithm>
#include <cstdint>
#include <vector>

namespace p2pkv::store {

class ReturnedShare {
  public:
    // Start at half of the capacity, or at `bytes_max` if that is less. Until this call, the share is 0 and stays so.
    void enable(uint64_t capacity_bytes, uint64_t bytes_max) {
        bytes_ = std::min(capacity_bytes / 2, bytes_max);
        bytes_max_ = bytes_max;
        history_bytes_ = kHistoryCapacities * capacity_bytes;
        history_.assign(kHistoryEntries, {});
    }
    bool enabled() const { return !history_.empty(); }
    uint64_t bytes() const { return bytes_; }

    enum class Victim : uint8_t {
        oldest,     // has not returned, and LRU would have evicted it too
        displaced,  // was evicted instead of an older, exempt block
        returned,
    };
    // Remember a victim. A quota selects more victims than it removes, so only `on_removed` ages the entries.
    void on_selected(uint64_t key, uint64_t slot_bytes, double used_at, Victim victim) {
        if (victim != Victim::oldest && is_sampled(key, slot_bytes)) entry_of(key) = {key, evicted_bytes_, used_at, victim};
    }
    void forget(uint64_t key) {
        if (Entry& entry = entry_of(key); entry.key == key) entry = {};
    }
    void on_removed(uint64_t slot_bytes) { evicted_bytes_ += slot_bytes; }

    // Adapt the share if the block was evicted recently. The last two arguments describe all returned blocks.
    void on_stored(uint64_t key, uint64_t slot_bytes, uint64_t returned_bytes, double oldest_returned_at) {
        Entry& entry = entry_of(key);
        if (entry.key != key) return;
        const uint64_t evicted_since = evicted_bytes_ - entry.evicted_bytes;
        const uint64_t missed_bytes = slot_bytes * sampling_interval(slot_bytes);
        // LRU would have evicted the older returned blocks first, and could still have had this one.
        const bool lru_might_have_hit = entry.used_at > oldest_returned_at && evicted_since < returned_bytes;
        if (entry.victim == Victim::displaced && lru_might_have_hit) {
            const uint64_t used_bytes = std::min(bytes_, returned_bytes);
            bytes_ = used_bytes - std::min(used_bytes, kLossWeight * missed_bytes);
        } else if (entry.victim == Victim::returned && evicted_since < history_bytes_) {
            bytes_ = std::min(bytes_max_, bytes_ + missed_bytes);
        }
        entry = {};
    }

  private:
    // A miss that LRU would not have had outweighs this many others. This keeps traffic without scans level with LRU.
    static constexpr uint64_t kLossWeight = 8;
    // An eviction is remembered until this multiple of the capacity has been evicted, unless another takes its entry.
    static constexpr uint64_t kHistoryCapacities = 4;
    static constexpr uint64_t kHistoryEntries = 1 << 16;  // 2 MiB, whatever the capacity

    struct Entry {
        uint64_t key = 0;
        uint64_t evicted_bytes = 0;  // the total at its eviction
        double used_at = 0;
        Victim victim = Victim::oldest;
    };

    Entry& entry_of(uint64_t key) { return history_[key % kHistoryEntries]; }
    // One in this many blocks is remembered, and stands for the others.
    uint64_t sampling_interval(uint64_t slot_bytes) const { return 1 + history_bytes_ / kHistoryEntries / slot_bytes; }
    bool is_sampled(uint64_t key, uint64_t slot_bytes) const { return key / kHistoryEntries % sampling_interval(slot_bytes) == 0; }

    uint64_t bytes_ = 0;
    uint64_t bytes_max_ = 0;
    uint64_t history_bytes_ = 0;
    uint64_t evicted_bytes_ = 0;
    std::vector<Entry> history_;  // by index key
};

}  // namespace p2pkv::store
