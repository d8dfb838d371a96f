#include "events.hpp"

#include <algorithm>
#include <unordered_map>
#include <utility>

namespace p2pkv::store {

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
    struct Seen {
        Tier first;
        size_t last;
    };
    std::unordered_map<uint64_t, Seen> seen;
    seen.reserve(waiting_.keys.size());
    for (size_t i = 0; i < waiting_.keys.size(); ++i)
        seen.try_emplace(waiting_.keys[i], Seen{waiting_.tiers[i], i}).first->second.last = i;
    // A key's events alternate between stored and gone. If the first and last differ, the consumer's state is current.
    Events kept;
    for (size_t i = 0; i < waiting_.keys.size(); ++i) {
        const Seen& of = seen.find(waiting_.keys[i])->second;
        if (of.last != i || of.first != waiting_.tiers[i]) continue;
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
    if (count <= 16) {  // the common case, such as one commit and one eviction, needs no hash table
        for (size_t i = 0; i < count; ++i) {
            const auto rest = events.keys.begin() + static_cast<ptrdiff_t>(i) + 1;
            if (std::find(rest, events.keys.end(), events.keys[i]) == events.keys.end()) emit(i);
        }
        return out;
    }
    // A key's events alternate, so only a removed key can have several. After an adoption, those are few among millions.
    std::unordered_map<uint64_t, size_t> last;
    for (size_t i = 0; i < count; ++i)
        if (events.tiers[i] == Tier::gone || last.contains(events.keys[i])) last[events.keys[i]] = i;
    for (size_t i = 0; i < count; ++i)
        if (const auto found = last.find(events.keys[i]); found == last.end() || found->second == i) emit(i);
    return out;
}

}  // namespace p2pkv::store
