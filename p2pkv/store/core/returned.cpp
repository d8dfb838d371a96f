// Scan resistance: LRU, except that the blocks of returned prompts are passed over while they fit into their share.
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

uint64_t Store::returned_bytes() const {
    uint64_t bytes = 0;
    for (const auto& size : sizes_) bytes += size->lru.returned() * size->slots.slot_bytes;
    return bytes;
}

void Store::set_returned(Block& block, double now) {
    block.home->size.lru.set_returned(block);
    block.used_at.store(now, std::memory_order_relaxed);
    ++block.home->returned;
}

// Return the next victim of a slot size, given the coldest evictable block that has not returned. Both may be null.
Block* Store::victim_or_returned(SizeClass& size, Block* victim, bool are_exempt) {
    if (size.lru.returned() == 0) return victim;
    if (victim != nullptr && (victim->unneeded || are_exempt)) return victim;
    const size_t most = victim == nullptr ? size.lru.returned() : kReturnedTried;
    Block* returned = size.lru.returned_victim([this](const Block& block) { return !evictable(block); }, most);
    if (returned == nullptr) return victim;
    return victim == nullptr || is_older(*returned, *victim) ? returned : victim;
}

// Make room as LRU does, for a slot size that has no victim and gets no extent while the returned blocks are exempt.
bool Store::evict_exempt(SizeClass& size, double now, Moves* moves) {
    if (returned_bytes() == 0) return false;
    ignore_exemption_ = true;
    const std::unique_ptr<bool, void (*)(bool*)> reset(&ignore_exemption_, [](bool* flag) { *flag = false; });
    return evict_unprotected(size, now, moves);
}

// Return whether a slot size can give up the room for a slot of `size` without losing a returned block.
bool Store::can_spare_extent(const SizeClass& donor, const SizeClass& size) const {
    if (donor.lru.returned() == 0) return true;
    const uint64_t spare_slots = donor.lru.size() - donor.lru.returned() + slots_.free_slots(donor.slots);
    const uint64_t window_bytes = std::max(donor.slots.units, size.slots.units_min) * slots_.extent_bytes();
    return spare_slots >= window_bytes / donor.slots.slot_bytes;
}

// Apply the rule within a namespace, for a quota. The returned blocks get the same fraction of it as of the store.
// The result ends where a list that the rule needs is used up, unless that list is complete.
Blocks Store::merge_victims(const Space& space, const Candidates& others, const Candidates& returned, size_t most) {
    const double share = static_cast<double>(returned_share_.bytes()) / static_cast<double>(options_.capacity_bytes);
    Blocks out;
    auto next_other = others.blocks.begin();
    auto next_returned = returned.blocks.begin();
    for (size_t returned_left = space.returned; out.size() < most;) {
        const bool has_other = next_other != others.blocks.end();
        const bool has_returned = next_returned != returned.blocks.end();
        // Independent of `most`, because the caller may remove only the first victims.
        const size_t remaining = space.listed.size() - out.size();
        const bool exceeds_share = static_cast<double>(returned_left) > share * static_cast<double>(remaining);
        if (!has_other && (!others.complete || !has_returned)) break;
        const bool has_unneeded = has_other && (*next_other)->unneeded;
        if (!has_unneeded && !has_returned && !returned.complete && exceeds_share) break;
        const bool returned_is_older = has_returned && (!has_other || is_older(**next_returned, **next_other));
        const bool takes_returned = returned_is_older && !has_unneeded && (exceeds_share || !has_other);
        out.push_back(takes_returned ? *next_returned++ : *next_other++);
        returned_left -= out.back()->returned;
        remember_victim(*out.back(), returned_is_older);
    }
    return out;
}

void Store::remember_victim(const Block& block, bool spares_older) {
    using Victim = ReturnedShare::Victim;
    if (!returned_share_.enabled() || block.unneeded) return;
    const Victim victim = block.returned ? Victim::returned : spares_older ? Victim::displaced : Victim::oldest;
    const uint64_t key = index::index_key(block.space_id, block.key());
    returned_share_.on_selected(key, block.home->size.slots.slot_bytes, used_at(block), victim);
}

void Store::forget_victims(std::span<const uint64_t> keys) {
    const std::lock_guard lock(mutex_);
    if (!returned_share_.enabled()) return;
    for (const uint64_t key : keys) returned_share_.forget(key);
}

// Return when the coldest returned block of any slot size was used, or infinity if there is none.
double Store::oldest_returned_at() const {
    double oldest = std::numeric_limits<double>::infinity();
    for (const auto& size : sizes_)
        if (const Block* block = size->lru.first_returned()) oldest = std::min(oldest, used_at(*block));
    return oldest;
}

}  // namespace p2pkv::store
