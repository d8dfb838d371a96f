#include "events.hpp"

#include <algorithm>
#include <bit>
#include <utility>

#include "lease_ids.hpp"

namespace p2pkv::store {

namespace {

// Maps keys to a position among the events, plus 1. Unlike a node-based map, it does not allocate per key.
class Positions {
  public:
    Positions(const Events& events, size_t keys_max) : keys_(events.keys), cells_(std::bit_ceil(4 * keys_max + 1)) {}
    uint32_t& operator[](uint64_t key) {
        size_t at = mix64(key ^ kSeed);
        while (cells_[at &= cells_.size() - 1] != 0 && keys_[cells_[at] - 1] != key) ++at;
        return cells_[at];
    }

  private:
    static inline const uint64_t kSeed = random64();  // prevents clients from choosing keys that collide
    const std::vector<uint64_t>& keys_;
    std::vector<uint32_t> cells_;
};

}  // namespace

void EventQueue::add(uint64_t key, Tier tier, uint64_t space) {
    waiting_.keys.push_back(key);
    waiting_.tiers.push_back(tier);
    waiting_.spaces.push_back(space);
    if (waiting_.keys.size() > compact_at_) compact();
}

Events EventQueue::take() {
    compact_at_ = kCompactAt;
    return std::exchange(waiting_, {});
}

void EventQueue::compact() {
    // A key's events alternate between stored and gone. If the first and last differ, the consumer's state is current.
    Positions last(waiting_, waiting_.keys.size());
    std::vector<Tier> first = waiting_.tiers;
    std::vector<uint8_t> needed(waiting_.keys.size());
    for (uint32_t i = 0; i < needed.size(); ++i) {
        const uint32_t before = std::exchange(last[waiting_.keys[i]], i + 1);
        if (before != 0) {
            first[i] = first[before - 1];
            needed[before - 1] = false;
        }
        needed[i] = first[i] == waiting_.tiers[i];
    }
    Events kept;
    for (size_t i = 0; i < needed.size(); ++i) {
        if (!needed[i]) continue;
        kept.keys.push_back(waiting_.keys[i]);
        kept.tiers.push_back(waiting_.tiers[i]);
        kept.spaces.push_back(waiting_.spaces[i]);
    }
    waiting_ = std::move(kept);
    compact_at_ = std::max(kCompactAt, 2 * waiting_.keys.size());
}

Changes latest_changes(const Events& events) {
    Changes out;
    const size_t count = events.keys.size();
    const auto emit = [&](size_t i) {
        if (events.tiers[i] == Tier::gone) {
            out.gone.push_back(events.keys[i]);
        } else {
            out.dram.push_back(events.keys[i]);
            out.dram_spaces.push_back(events.spaces[i]);
        }
    };
    // A key's events alternate, so only a removed key can have several. After an adoption, those are few among millions.
    Positions last(events, static_cast<size_t>(std::ranges::count(events.tiers, Tier::gone)));
    for (uint32_t i = 0; i < count; ++i)
        if (uint32_t& at = last[events.keys[i]]; at != 0 || events.tiers[i] == Tier::gone) at = i + 1;
    for (uint32_t i = 0; i < count; ++i)
        if (const uint32_t at = last[events.keys[i]]; at == 0 || at == i + 1) emit(i);
    return out;
}

}  // namespace p2pkv::store
