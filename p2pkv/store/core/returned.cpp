// Scan resistance: LRU, except that the blocks of returned prompts are passed over while they fit into their share.
// The confirmed ones come first in that share. If the rest is too small for the tentative ones, those follow LRU.
#include <algorithm>
#include <limits>

#include "../../index/core/index_key.hpp"
#include "store.hpp"

namespace p2pkv::store {

namespace {

// How many held returned blocks an eviction passes if it has another victim. The whole segment may be retained.
constexpr size_t kReturnedTried = 16;

double used_at(const Block& block) { return block.used_at.load(std::memory_order_relaxed); }

// On a tie, the returned block stays, because it may precede the other in a prompt.
bool is_older(const Block& returned, const Block& other) { return used_at(returned) < used_at(other); }

}  // namespace

void Store::resist_scans(uint64_t returned_bytes_max) {
    const std::lock_guard lock(mutex_);
    returned_share_.enable(options_.capacity_bytes, returned_bytes_max);
}

// Return the size of a segment of returned blocks and of those after it.
uint64_t Store::returned_bytes(Segment from) const {
    uint64_t bytes = 0;
    for (const auto& size : sizes_) bytes += size->lru.count_from(from) * size->slots.slot_bytes;
    return bytes;
}

Store::Exempt Store::segments_within(uint64_t bytes) const {
    if (returned_bytes(Segment::tentative) <= bytes) return Segment::tentative;
    return returned_bytes(Segment::confirmed) <= bytes ? Segment::confirmed : kNoneExempt;
}

void Store::set_returned(Block& block, double now, bool tentative) {
    Space& space = *block.home;
    space.returned += !block.returned;
    space.tentative = space.tentative - block.tentative + tentative;
    space.size.lru.set_returned(block, tentative);
    block.used_at.store(now, std::memory_order_relaxed);
}

// Return the next victim of a slot size, given the coldest evictable block that has not returned. Both may be null.
Block* Store::victim_or_returned(SizeClass& size, Block* victim, Exempt exempt) {
    if (size.lru.returned() == 0 || (victim != nullptr && victim->unneeded)) return victim;
    for (const Segment segment : {Segment::tentative, Segment::confirmed}) {
        if (victim != nullptr && segment >= exempt) break;
        const size_t most = victim == nullptr ? size.lru.returned() : kReturnedTried;
        Block* returned = size.lru.returned_victim(segment, [this](const Block& block) { return !evictable(block); }, most);
        if (returned != nullptr && (victim == nullptr || is_older(*returned, *victim))) victim = returned;
    }
    return victim;
}

// Make room as LRU does, for a slot size that has no victim and gets no extent while the returned blocks are exempt.
bool Store::evict_exempt(SizeClass& size, double now, Moves* moves) {
    if (returned_bytes() == 0) return false;
    ignore_exemption_ = true;
    const std::unique_ptr<bool, void (*)(bool*)> reset(&ignore_exemption_, [](bool* flag) { *flag = false; });
    return evict_unprotected(size, now, moves);
}

// Return whether a slot size can give up the room for a slot of `size` without losing an exempt block.
bool Store::can_spare_extent(const SizeClass& donor, const SizeClass& size, Exempt exempt) const {
    if (exempt == kNoneExempt || donor.lru.count_from(exempt) == 0) return true;
    const uint64_t spare_slots = donor.lru.size() - donor.lru.count_from(exempt) + slots_.free_slots(donor.slots);
    const uint64_t window_bytes = std::max(donor.slots.units, size.slots.units) * slots_.extent_bytes();
    return spare_slots >= window_bytes / donor.slots.slot_bytes;
}

// Apply the rule within a namespace, for a quota. The returned blocks get the same fraction of it as of the store.
// The result ends where a list that the rule needs is used up, unless that list is complete.
Blocks Store::merge_victims(const Space& space, const std::array<Candidates, 3>& segments, size_t most) {
    const double share = static_cast<double>(returned_share_.bytes()) / static_cast<double>(options_.capacity_bytes);
    Blocks out;
    std::array<size_t, 3> taken{};
    // By segment: the blocks that are left in it and in those after it.
    std::array<size_t, 3> left_from{space.listed.size(), space.returned, space.returned - space.tentative};
    const auto next_of = [&](size_t segment) {
        const Blocks& blocks = segments[segment].blocks;
        return taken[segment] < blocks.size() ? blocks[taken[segment]].get() : nullptr;
    };
    while (out.size() < most) {
        const Block* victim = nullptr;
        size_t source = 0;
        bool spares_older = false;
        for (size_t segment = 0; segment < segments.size() && (victim == nullptr || !victim->unneeded); ++segment) {
            // Independent of `most`, because the caller may remove only the first victims.
            const bool fits = static_cast<double>(left_from[segment]) <= share * static_cast<double>(left_from[0]);
            const bool is_exempt = victim != nullptr && fits;
            const Block* next = next_of(segment);
            if (next == nullptr && !segments[segment].complete && !is_exempt) return out;
            if (next == nullptr || (victim != nullptr && !is_older(*next, *victim))) continue;
            spares_older = is_exempt;
            if (is_exempt) continue;
            victim = next;
            source = segment;
        }
        if (victim == nullptr) break;
        out.push_back(segments[source].blocks[taken[source]++]);
        --left_from[0];
        left_from[1] -= victim->returned;
        left_from[2] -= victim->returned && !victim->tentative;
        remember_victim(*victim, spares_older);
    }
    return out;
}

// `spares_older` says whether a later segment has an older block.
void Store::remember_victim(const Block& block, bool spares_older) {
    using Victim = ReturnedShare::Victim;
    if (!returned_share_.enabled() || block.unneeded) return;
    const bool is_displaced = spares_older && Lru::segment_of(block) != Segment::confirmed;
    const Victim victim = is_displaced ? Victim::displaced : block.returned ? Victim::returned : Victim::oldest;
    const uint64_t key = index::index_key(block.space_id, block.key());
    returned_share_.on_selected(key, block.home->size.slots.slot_bytes, used_at(block), victim);
}

void Store::forget_victims(std::span<const uint64_t> keys) {
    const std::lock_guard lock(mutex_);
    if (!returned_share_.enabled()) return;
    for (const uint64_t key : keys) returned_share_.forget(key);
}

// Return when the coldest block in a segment of returned blocks or after it was used, or infinity if there is none.
double Store::oldest_returned_at(Segment from) const {
    double oldest = std::numeric_limits<double>::infinity();
    for (const auto& size : sizes_)
        for (const Segment segment : {from, Segment::confirmed})
            if (const Block* block = size->lru.first_of(segment)) oldest = std::min(oldest, used_at(*block));
    return oldest;
}

}  // namespace p2pkv::store
