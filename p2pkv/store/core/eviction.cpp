// Eviction: selects the blocks to remove so that a new one fits. All functions run under the store's mutex.
#include <algorithm>
#include <unordered_set>

#include "store.hpp"

namespace p2pkv::store {

namespace {

// A slot size loses an extent only if its coldest block has been idle this many times as long as the requester's. With 1,
// two equally busy sizes would trade extents forever, each time evicting the hot blocks next to the cold one.
constexpr double kReclaimAgeRatio = 2.0;

// How many of a slot size's coldest blocks are tried in the search for an extent without leases. Bounds reserve latency.
constexpr size_t kReclaimVictimsTried = 32;

// How many directly read blocks one eviction may move to the hot end instead of evicting them. The limit applies once to
// the requester's slot size and once to all others.
constexpr size_t kSecondChances = 64;

// Eviction policies keep a sixteenth of the arena queued for eviction. A slot size with this share queued has a surplus.
constexpr double kSurplusShare = 3.0 / 32;

bool queued(const Block& block) { return block.chosen || block.borrowed; }

double used_at(const Block& block) { return block.used_at.load(std::memory_order_relaxed); }

}  // namespace

// Try to free a slot of this size by expiring leases or evicting. Returns false if nothing can be evicted.
bool Store::make_room(SizeClass& size, double now) {
    if (expire_locked(now) != 0) return true;  // this may have freed a deleted block's slot; if not, the caller retries
    // The limit keeps an engine that constantly marks every block from making this scan unbounded.
    size_t chances = kSecondChances;
    Block* own = size.lru.victim(
        [&](Block& block) { return !evictable(block) || (chances != 0 && take_direct_read(block, now) && chances-- != 0); });
    if (own == nullptr && chances != kSecondChances) own = size.lru.victim([this](Block& block) { return !evictable(block); });
    if (sizes_.size() > 1 && reclaim_extent(size, own, now)) return true;
    if (own == nullptr) return false;
    size.horizon_s = std::max(now - used_at(*own), size.horizon_s * (1 - 1 / static_cast<double>(size.lru.size())));
    evict(*own);
    return true;
}

void Store::evict(Block& block) {
    ++counters_.evictions;
    unlist(block);
}

// Return the other slot size with the most bytes queued for eviction, if it has a surplus of at least one extent.
SizeClass* Store::surplus_donor(const SizeClass& size) const {
    SizeClass* donor = nullptr;
    uint64_t most_bytes = slots_.extent_bytes() - 1;
    for (const auto& other : sizes_) {
        const size_t blocks = other->lru.chosen() + other->lru.borrowed();
        if (other.get() == &size || static_cast<double>(blocks) < kSurplusShare * static_cast<double>(other->lru.size())) continue;
        if (blocks * other->slots.slot_bytes <= most_bytes) continue;
        most_bytes = blocks * other->slots.slot_bytes;
        donor = other.get();
    }
    return donor;
}

// Evict a whole extent from the other slot size with the coldest block, if that block is cold enough. A policy may queue
// a young block, so such a victim's age says nothing. With a policy, a size that has run out of victims takes from a surplus.
bool Store::reclaim_extent(SizeClass& size, const Block* own, double now) {
    SizeClass* donor = nullptr;
    double coldest = 0;
    bool donor_queued = false;
    size_t chances = kSecondChances;
    const auto marked = [&](Block& block) { return chances != 0 && take_direct_read(block, now) && chances-- != 0; };
    for (const auto& other : sizes_) {
        if (other.get() == &size) continue;
        const size_t before = chances;
        Block* victim = other->lru.victim([&](Block& block) { return !evictable(block) || marked(block); });
        if (victim == nullptr && chances != before)
            victim = other->lru.victim([this](const Block& block) { return !evictable(block); });
        // The second chances are used up, but a victim that is still marked must count as just used.
        if (victim != nullptr && chances == 0 && take_direct_read(*victim, now)) other->lru.access(*victim);
        if (victim == nullptr || (donor != nullptr && used_at(*victim) >= coldest)) continue;
        coldest = used_at(*victim);
        donor = other.get();
        donor_queued = queued(*victim);
    }
    if (donor == nullptr) return false;
    bool colder = true;
    if (own != nullptr) {
        const double own_idle_s = std::max(now - used_at(*own), queued(*own) || donor_queued ? size.horizon_s : 0);
        colder = !(queued(*own) && donor_queued) && now - coldest > kReclaimAgeRatio * own_idle_s;
        if (!colder && (queued(*own) || (donor = surplus_donor(size)) == nullptr)) return false;
    }
    donor->lru.search(kReclaimVictimsTried, marked, [](const Block&) { return false; });
    auto window = empty_window(*donor, size, false);
    // A few retained blocks in every extent must not lock another model out of the store.
    if (window.empty() && colder && starved(size)) window = empty_window(*donor, size, true);
    for (Block* block : window) evict(*block);
    counters_.extents_reclaimed += !window.empty();
    return !window.empty();
}

// Return whether a slot size has less than half of an equal share of the store.
bool Store::starved(const SizeClass& size) const {
    return size.lru.size() * size.slots.slot_bytes < options_.capacity_bytes / (2 * sizes_.size());
}

// Return the blocks to evict to free enough adjacent units around one of the donor's coldest blocks; empty if impossible.
std::vector<Block*> Store::empty_window(SizeClass& donor, const SizeClass& size, bool with_retained) {
    std::vector<Block*> window;
    std::unordered_set<uint64_t> tried;
    const uint64_t units = size.slots.units_min;
    const auto collect_if_evictable = [&](Block& block) {
        if (block.state.load(std::memory_order_relaxed) != State::live || held(block)) return false;
        if (block.retained && !with_retained) return false;
        window.push_back(&block);
        return true;
    };
    const auto try_window_at = [&](const Block& victim) {
        const uint64_t at = victim.offset / slots_.extent_bytes();
        if (!tried.insert(at).second) return false;
        const uint64_t first = at + 1 > units ? at + 1 - units : 0;
        for (uint64_t unit = first; unit <= std::min(at, slots_.units() - units); ++unit) {
            window.clear();
            if (slots_.each(static_cast<uint32_t>(unit), static_cast<uint32_t>(unit + units), collect_if_evictable)) return true;
        }
        window.clear();
        return false;
    };
    donor.lru.search(kReclaimVictimsTried, [this](const Block& block) { return !evictable(block); }, try_window_at);
    return window;
}

}  // namespace p2pkv::store
