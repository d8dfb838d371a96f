// An ordered, bounded queue of block ownership changes for the ownership log.
//
// When the queue grows long it is compacted without losing state: only each key's last event is kept, and none for a key
// that is back in its original state. That leaves at most one event per stored block and per block known to the consumer.
#pragma once
#include <cstddef>
#include <cstdint>
#include <vector>

namespace p2pkv::store {

enum class Tier : uint8_t { gone = 0, dram = 2 };  // p2pkv.types.Tier

struct Events {
    std::vector<uint64_t> keys;
    std::vector<Tier> tiers;  // the block's tier after the event
    std::vector<uint64_t> spaces;  // its namespace
};

// Changed keys, grouped by their latest state.
struct Changes {
    std::vector<uint64_t> gone;
    std::vector<uint64_t> dram;
    std::vector<uint64_t> dram_spaces;
};

class EventQueue {
  public:
    bool empty() const { return waiting_.keys.empty(); }
    void add(uint64_t key, Tier tier, uint64_t space);
    // Postpone compaction, because the next `count` events have distinct keys.
    void expect_distinct(size_t count) { compact_at_ += count; }
    Events take();  // drains the queue, oldest first

  private:
    // The queue length that triggers compaction. At 2,500 changes/s, the consumer must stall for 26 s to reach it.
    static constexpr size_t kCompactAt = 65536;
    void compact();

    Events waiting_;
    size_t compact_at_ = kCompactAt;
};

// Reduce events to each key's latest state. This can be slow, so call it without the store's mutex.
Changes latest_changes(const Events& events);

}  // namespace p2pkv::store
