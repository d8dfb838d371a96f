// Eviction: selects the blocks to remove so that a new one fits. All functions run under the store's mutex.
#include <algorithm>
#include <unordered_set>
#include <utility>

#include "store.hpp"

namespace p2pkv::store {

namespace {

// A slot size loses an extent only if its coldest block has been idle this many times as long as the requester's. With 1,
// two equally busy sizes would trade extents forever, each time evicting the hot blocks next to the cold one.
constexpr double kReclaimAgeRatio = 2.0;
// The same in a store that resists scans, which keeps an extent's returned blocks. New prompts have only part of such a store,
// and a batch job with another block size must not halve their time in it again.
constexpr double kReclaimAgeRatioWithScans = 1.25;

// How many units' worth of bytes one call may copy. The agent copies on its event loop, where 128 MiB take about 20 ms.
constexpr uint64_t kCopiedUnitsMax = 2;

// How many of a slot size's coldest blocks are tried in the search for an extent without leases. Bounds reserve latency.
constexpr size_t kReclaimVictimsTried = 32;

// How many directly read blocks one eviction may move to the hot end instead of evicting them. The limit applies once to
// the requester's slot size and once to all others.
constexpr size_t kSecondChances = 64;

// A slot size keeps one in this many slots for its own next blocks, unless the requester has no victim queued. Without that,
// the KV groups of a hybrid model would trade extents, and each trade copies blocks.
constexpr size_t kSurplusKeptOneIn = 64;

// A slot size vacates its next run in advance once its free slots take less than one in this many bytes of the store.
constexpr uint64_t kVacatedAheadOneIn = 16;

// Repacking copies one block for this many that are evicted. It evicts in advance to make room for the copies, so it also
// takes at most one in this many blocks of a slot size at once.
constexpr size_t kRepackedOneIn = 4;

bool queued(const Block& block) { return block.chosen || block.unneeded; }

// Return how many blocks of a slot size can be evicted without a loss of hits.
uint64_t spare_blocks(const SizeClass& size) { return size.lru.chosen_ahead() + size.lru.unneeded_surplus(); }

// Return whether the policy has queued nearly all evictable blocks of a slot size, as when its model has lost its traffic.
bool abandoned(const SizeClass& size) { return 8 * size.lru.chosen() >= 7 * (size.lru.size() - size.retained); }

double used_at(const Block& block) { return block.used_at.load(std::memory_order_relaxed); }

}  // namespace

// Try to free a slot of this size by expiring leases, evicting or planning moves. Returns false if nothing can be evicted.
bool Store::make_room(SizeClass& size, double now, Moves* moves) {
    if (expire_locked(now) != 0) return true;  // this may have freed a deleted block's slot; if not, the caller retries
    if (protections_.empty()) return evict_unprotected(size, now, moves) || evict_exempt(size, now, moves);
    expire_protections(now);
    return evict_unprotected(size, now, moves) || evict_protected(size, now, moves);
}

// Return the next victim of a slot size among the blocks that have not returned, or null.
Block* Store::next_victim(SizeClass& size, double now) {
    const auto stays = [this](Block& block) { return !evictable(block) || defer_if_protected(block); };
    // The limit keeps an engine that constantly marks every block from making this scan unbounded.
    size_t chances = kSecondChances;
    Block* victim = size.lru.victim(
        [&](Block& block) { return stays(block) || (chances != 0 && take_direct_read(block, now) && chances-- != 0); });
    return victim == nullptr && chances != kSecondChances ? size.lru.victim(stays) : victim;
}

bool Store::evict_unprotected(SizeClass& size, double now, Moves* moves) {
    if (moves != nullptr) moves->is_optional = false;
    if (continue_vacating(size, now, moves)) return true;
    if (options_.evict && moves_are_cheap(moves) && plan_repacking(size, *moves)) return true;
    Block* own = victim_or_returned(size, next_victim(size, now), fitting());
    if (own != nullptr && release_idle_runs(size, *own, now)) return true;
    if (moves != nullptr) moves->is_optional = own != nullptr;
    if (sizes_.size() > 1 && reclaim_extent(size, own, now, moves)) return true;
    if (moves != nullptr && plan_compaction(size, *moves)) return true;
    if (own == nullptr) return release_all_runs();
    size.horizon_s = std::max(now - used_at(*own), size.horizon_s * (1 - 1 / static_cast<double>(size.lru.size())));
    if (const Block* next = size.lru.hotter(*own)) {  // evictions come in runs
        prefetch_removal(*next);
        if (const Block* after = size.lru.hotter(*next)) after->prefetch();
    }
    evict(*own);
    return true;
}

void Store::evict(Block& block) {
    if (!block.home->retired) ++counters_.evictions;  // the counter shows a lack of memory
    if (!block.unneeded) evicted_needed_bytes_ += block.length;
    remember_victim(block, oldest_returned_at(block.returned ? Segment::confirmed : Segment::tentative) < used_at(block));
    unlist(block);
}

// Return how many slots the donor loses if it gives up the room for an extent of `size`.
uint64_t Store::window_slots(const SizeClass& donor, const SizeClass& size) const {
    const uint64_t extents = (size.slots.units + donor.slots.units - 1) / donor.slots.units;
    return extents * (donor.slots.units * slots_.extent_bytes() / donor.slots.slot_bytes);
}

// Return the other slot size with the largest surplus, if that is enough for an extent. A surplus consists of free slots,
// and of the blocks that would be evicted before `own` if all had one size.
SizeClass* Store::surplus_donor(const SizeClass& size, const Block* own) const {
    // The newest unneeded blocks are victims only for lack of chosen ones. Other workers may be about to read them.
    const bool own_is_queued = own != nullptr && (own->unneeded ? size.lru.unneeded_surplus() != 0 : own->chosen);
    SizeClass* donor = nullptr;
    uint64_t most_bytes = 0;
    for (const auto& other : sizes_) {
        if (other.get() == &size) continue;
        const Lru& lru = other->lru;
        const bool yields_chosen = !own_is_queued || (abandoned(*other) && !abandoned(size));
        if (!yields_chosen && own->unneeded) continue;
        const uint64_t surplus = other->slots.free + lru.unneeded_surplus() + (yields_chosen ? lru.chosen() : lru.chosen_ahead());
        const uint64_t kept = yields_chosen ? 0 : lru.size() / kSurplusKeptOneIn;
        // The last blocks of a model that has left may be fewer than a window holds.
        const uint64_t wanted = std::min(window_slots(*other, size), other->slots.free + lru.size());
        if (surplus < kept + wanted || surplus * other->slots.slot_bytes <= most_bytes) continue;
        most_bytes = surplus * other->slots.slot_bytes;
        donor = other.get();
    }
    return donor;
}

// Take an extent from a slot size that loses only its next victims, wherever they lie. The blocks that are left in its
// emptiest extent then move to the victims' slots, or are evicted once the caller's budget for copies is spent.
bool Store::shrink(SizeClass& donor, SizeClass& size, bool only_queued, double now, Moves& moves) {
    const uint64_t pool_bytes = slots_.pool_bytes();
    while (slots_.free_slots(donor.slots) < window_slots(donor, size)) {
        Block* victim = next_victim(donor, now);
        if (victim == nullptr || (only_queued && !queued(*victim))) return slots_.can_assign(size.slots);
        evict(*victim);
        if (size.slots.units == 1 && slots_.pool_bytes() != pool_bytes) {
            ++counters_.extents_reclaimed;
            return true;
        }
    }
    Window window = emptiest_window(donor, size);
    if (window.blocks.empty()) window = coldest_window(donor, size, true);
    if (window.blocks.empty()) return slots_.can_assign(size.slots);
    std::erase_if(window.blocks, [&](Block* block) {
        const bool is_next_victim = block->ahead || block->home->retired;
        const bool is_worth_copying = must_move(*block) || !(is_next_victim || moves.is_over_budget);
        if (!is_worth_copying) evict(*block);
        return !is_worth_copying;
    });
    if (only_queued && !fits_budget(window, moves, true) && take_short_run(donor, size, moves)) return true;
    return vacate(window, size, moves);
}

// Plan to move the blocks that are left in a window.
bool Store::vacate(const Window& window, SizeClass& size, Moves& moves) {
    const bool is_vacated = window.blocks.empty() || plan_or_withhold(window, size, moves);
    counters_.extents_reclaimed += is_vacated;
    return is_vacated;
}

// Return whether a call may still copy these blocks. Its first block may have any size.
bool Store::fits_budget(uint64_t bytes, size_t blocks, const Moves& moves) const {
    const bool is_first_block = moves.copied_bytes == 0 && blocks == 1;
    return is_first_block || moves.copied_bytes + bytes <= kCopiedUnitsMax * slots_.extent_bytes();
}

bool Store::fits_budget(const Window& window, const Moves& moves, bool moves_all) const {
    uint64_t bytes = 0;
    size_t blocks = 0;
    for (Block* block : window.blocks) {
        if (!moves_all && !must_move(*block)) continue;
        bytes += block->length;
        ++blocks;
    }
    return fits_budget(bytes, blocks, moves);
}

// Plan to move all blocks of a window. If they are too many for one call, leave them to `continue_vacating`.
bool Store::plan_or_withhold(const Window& window, SizeClass& size, Moves& moves) {
    if (!moves_are_cheap(&moves) || fits_budget(window, moves, true)) return plan_moves(window, moves, true);
    slots_.withhold(size.slots, window.run);
    return true;
}

// Plan the next moves out of the run that is withheld for this size. Release the run once it is empty, or if the rest of
// its blocks cannot move. Returns false if the reservation must find room elsewhere.
bool Store::continue_vacating(SizeClass& size, double now, Moves* moves) {
    if (size.slots.withheld.units() == 0) return false;
    size.vacated_at = now;
    const Window window = evict_queued(size.slots.withheld);
    if (window.blocks.empty()) return slots_.release(size.slots);
    if (moves == nullptr) return false;
    moves->is_over_budget = true;  // this reservation starts on no other run
    const Window step = within_budget(window, *moves);
    const auto is_movable = [this](const Block* block) { return can_move(*block); };
    const bool waits_for_next_call = step.blocks.empty() && std::ranges::any_of(window.blocks, is_movable);
    if (waits_for_next_call) return false;
    return plan_moves(step, *moves, true) || slots_.release(size.slots);
}

// Spend the rest of a call's budget on the run that some size will need next. If the moves began only when that size has no
// free slot, it would evict needed blocks until they end. The run stays withheld until then, or another size would take it.
void Store::vacate_ahead(double now, Moves& moves) {
    if (!options_.evict || !moves_are_cheap(&moves)) return;
    for (const auto& size : sizes_) {
        if (size->slots.withheld.units() == 0 && !withhold_next_run(*size, now)) continue;
        const Window window = evict_queued(size->slots.withheld);
        if (plan_moves(within_budget(window, moves), moves, true)) return;
    }
}

// Withhold a run for a size that is nearly out of room, if another size can give it up without losing a needed block.
bool Store::withhold_next_run(SizeClass& size, double now) {
    const uint64_t free_bytes = slots_.free_slots(size.slots) * size.slots.slot_bytes;
    const bool has_room = kVacatedAheadOneIn * free_bytes >= slots_.units() * slots_.extent_bytes();
    if (has_room || spare_blocks(size) != 0) return false;
    SizeClass* donor = surplus_donor(size, nullptr);
    if (donor == nullptr) return false;
    const uint64_t spare_slots = donor->slots.free + spare_blocks(*donor);
    if (spare_slots < window_slots(*donor, size)) return false;
    Window window = emptiest_window(*donor, size);
    if (window.blocks.empty()) window = coldest_window(*donor, size, true);
    if (window.blocks.empty() || spare_slots < window.blocks.size()) return false;
    slots_.withhold(size.slots, window.run);
    size.vacated_at = now;
    ++counters_.extents_reclaimed;
    return true;
}

// Evict the queued victims in a run, which are not worth a copy. Return the blocks that are left.
Store::Window Store::evict_queued(Run run) {
    for (Block* block : window_of(run).blocks)
        if (options_.evict && queued(*block) && can_move(*block) && !must_move(*block)) evict(*block);
    return window_of(run);
}

// Return the first blocks of a window that this call can move.
Store::Window Store::within_budget(const Window& window, const Moves& moves) const {
    Window step{window.run, {}};
    uint64_t bytes = 0;
    for (Block* block : window.blocks) {
        if (!can_move(*block)) continue;
        bytes += block->length;
        if (!fits_budget(bytes, step.blocks.size() + 1, moves)) break;
        step.blocks.push_back(block);
    }
    return step;
}

// Release the runs whose size has not needed room within the lifetime of this size's blocks, as when its model has left.
bool Store::release_idle_runs(const SizeClass& size, const Block& own, double now) {
    const double lifetime_s = std::max(now - used_at(own), size.horizon_s);
    bool is_released = false;
    for (const auto& other : sizes_)
        if (now - other->vacated_at > lifetime_s) is_released |= slots_.release(other->slots);
    return is_released;
}

bool Store::release_all_runs() {
    bool is_released = false;
    for (const auto& each : sizes_) is_released |= slots_.release(each->slots);
    return is_released;
}

// Take an extent from a slot size that loses only queued blocks. Unless moves are cheap, less than half of the extent may be
// copied, and nothing once the caller's budget is spent.
bool Store::take_surplus(SizeClass& donor, SizeClass& size, double now, Moves& moves) {
    if (moves_are_cheap(&moves)) return shrink(donor, size, true, now, moves);
    const uint64_t window_bytes = window_slots(donor, size) * donor.slots.slot_bytes;
    const auto stays = [this](Block* block) { return must_move(*block) || !queued(*block); };
    const auto is_affordable = [&](const Window& window) {
        uint64_t copied_bytes = 0;
        for (Block* block : window.blocks) copied_bytes += stays(block) ? block->home->size.slots.slot_bytes : 0;
        return !window.blocks.empty() && (moves.is_over_budget ? copied_bytes == 0 : 2 * copied_bytes < window_bytes);
    };
    Window window = emptiest_window(donor, size);
    if (!is_affordable(window)) window = coldest_window(donor, size, true);
    if (!is_affordable(window)) return take_short_run(donor, size, moves);
    std::erase_if(window.blocks, [&](Block* block) {
        const bool is_copied = stays(block);
        if (!is_copied) evict(*block);
        return !is_copied;
    });
    return vacate(window, size, moves);
}

// For a size that would otherwise evict a needed block, take a run that this call can vacate, even if it packs worse.
bool Store::take_short_run(SizeClass& donor, SizeClass& size, Moves& moves) {
    const bool has_queued_victim = size.lru.chosen() != 0 || size.lru.unneeded_surplus() != 0;
    if (has_queued_victim || returned_share_.enabled()) return false;
    Run run;
    std::unordered_set<uint32_t> tried;
    const auto try_run_at = [&](const Block& victim) {
        const uint32_t unit = slots_.extent_of(victim).first;
        if (!tried.insert(unit).second) return false;
        size_t copies = 0;  // in all extents that `best_run` may choose from
        run = slots_.best_run(unit, size.slots, [&](const Extent& extent) {
            if (extent.size != &donor.slots || !can_vacate(extent, true)) return false;
            const auto stays = [this](const auto& block) { return block != nullptr && (must_move(*block) || !queued(*block)); };
            const size_t total = copies + static_cast<size_t>(std::ranges::count_if(extent.occupants, stays));
            if (total != 0 && !fits_budget(total * donor.slots.slot_bytes, total, moves)) return false;
            copies = total;
            return true;
        });
        return run.units() != 0;
    };
    donor.lru.search(kReclaimVictimsTried, [this](const Block& block) { return !evictable(block); }, try_run_at);
    return run.units() != 0 && vacate(evict_queued(run), size, moves);
}

// Take an extent from another slot size that has a surplus, or else from the one with the coldest block, if that block is
// cold enough. A policy may queue a young block, so such a victim's age says nothing. It may also keep an old one, which then
// outlasts the queued blocks of all sizes.
bool Store::reclaim_extent(SizeClass& size, const Block* own, double now, Moves* moves) {
    if (!options_.evict || (own != nullptr && own->home->retired)) return false;
    // Retired blocks go first, whatever their age. Fewer than an extent's worth would take live blocks with them.
    for (const auto& other : sizes_) {
        const bool fills_extent = retired_blocks(*other) * other->slots.slot_bytes >= slots_.extent_bytes();
        if (other.get() == &size || !fills_extent) continue;
        if (moves != nullptr && take_surplus(*other, size, now, *moves)) return true;
        if (!moves_are_cheap(moves) && reclaim_from(*other, size, moves)) return true;
    }
    if (own != nullptr && queued(*own) && size.lru.chosen_ahead() != 0) return false;  // it has blocks that it does not need
    SizeClass* with_surplus = moves == nullptr ? nullptr : surplus_donor(size, own);
    if (with_surplus != nullptr && take_surplus(*with_surplus, size, now, *moves)) return true;
    if (with_surplus != nullptr && abandoned(*with_surplus)) {
        // Its last extents may be too short for a slot, or have nowhere to move. Once they are empty, they can be repacked.
        if (Block* victim = next_victim(*with_surplus, now); victim != nullptr && queued(*victim)) evict(*victim);
        if (slots_.can_assign(size.slots)) return true;
    }
    const bool own_is_exempt = own != nullptr && is_exempt(*own, fitting());
    // The size that is being written evicts its excess itself, so its own victim's segment is not exempt elsewhere either.
    const bool own_is_excess = own != nullptr && !own_is_exempt && is_exempt(*own, nearly_fitting());
    const Exempt exempt = own_is_exempt || own_is_excess ? fitting() : nearly_fitting();
    SizeClass* donor = nullptr;
    double coldest = 0;
    bool donor_queued = false;
    size_t chances = kSecondChances;
    const auto stays = [this](Block& block) { return !evictable(block) || defer_if_protected(block); };
    const auto marked = [&](Block& block) { return chances != 0 && take_direct_read(block, now) && chances-- != 0; };
    for (const auto& other : sizes_) {
        if (other.get() == &size) continue;
        if (!can_spare_extent(*other, size, exempt)) continue;
        const size_t before = chances;
        Block* victim = other->lru.victim([&](Block& block) { return stays(block) || marked(block); });
        if (victim == nullptr && chances != before) victim = other->lru.victim(stays);
        victim = victim_or_returned(*other, victim, exempt);
        // The second chances are used up, but a victim that is still marked must count as just used.
        if (victim != nullptr && chances == 0 && take_direct_read(*victim, now)) other->lru.access(*victim);
        const bool is_kept_by_policy = victim != nullptr && other->has_policy && !queued(*victim);
        if (is_kept_by_policy && own != nullptr && queued(*own)) continue;
        if (victim == nullptr || (donor != nullptr && used_at(*victim) >= coldest)) continue;
        coldest = used_at(*victim);
        donor = other.get();
        donor_queued = queued(*victim);
    }
    if (donor == nullptr) return false;
    if (own != nullptr && !own_is_exempt) {
        const double own_idle_s = std::max(now - used_at(*own), queued(*own) || donor_queued ? size.horizon_s : 0);
        const double age_ratio = returned_share_.enabled() ? kReclaimAgeRatioWithScans : kReclaimAgeRatio;
        const bool colder = !(queued(*own) && donor_queued) && now - coldest > age_ratio * own_idle_s;
        if (!colder) return false;
    }
    // Without cheap moves, the neighbors of a cold block are evicted with it.
    if (moves_are_cheap(moves) && shrink(*donor, size, false, now, *moves)) return true;
    donor->lru.search(kReclaimVictimsTried, marked, [](const Block&) { return false; });
    if (reclaim_from(*donor, size, moves)) return true;
    // Those extents may be leased. Evicting a warmer one is better than failing the put.
    return own == nullptr && moves != nullptr && moves->is_over_budget && shrink(*donor, size, false, now, *moves);
}

// Evict an extent around one of the donor's coldest blocks, or plan the moves that must come first.
bool Store::reclaim_from(SizeClass& donor, const SizeClass& size, Moves* moves) {
    Window window = coldest_window(donor, size, false);
    // A few retained or protected blocks in every extent must not lock another model out, or make it evict itself.
    const auto is_own = [&](const Block* block) { return &block->home->size == &size; };
    const bool may_move = donor.retained != 0 || !protections_.empty() || donor.lru.returned() != 0;
    if (moves != nullptr && (window.blocks.empty() || (may_move && std::ranges::any_of(window.blocks, is_own)))) {
        if (Window other = coldest_window(donor, size, true); !other.blocks.empty()) window = std::move(other);
        if (std::ranges::any_of(window.blocks, [this](Block* block) { return must_move(*block); })) return plan_moves(window, *moves);
    }
    if (window.blocks.empty()) return false;
    for (Block* block : window.blocks) evict(*block);
    ++counters_.extents_reclaimed;
    return true;
}

// Return enough adjacent units for a slot around one of the donor's coldest blocks; without blocks if that is impossible.
Store::Window Store::coldest_window(SizeClass& donor, const SizeClass& size, bool with_moves) {
    Window window;
    std::unordered_set<uint32_t> tried;
    const auto try_window_at = [&](const Block& victim) {
        const uint32_t unit = slots_.extent_of(victim).first;
        if (tried.insert(unit).second) window = window_at(unit, donor, size, with_moves);
        return !window.blocks.empty();
    };
    const auto stays = [this](const Block& block) { return !evictable(block); };
    Block* first = nullptr;
    if (donor.lru.returned() != 0) first = victim_or_returned(donor, donor.lru.victim(stays), nearly_fitting());
    donor.lru.search(kReclaimVictimsTried, stays, try_window_at, first);
    return window;
}

// Return the window with the fewest blocks around the donor's extents that got a free slot last. It may have no blocks.
Store::Window Store::emptiest_window(const SizeClass& donor, const SizeClass& size) const {
    std::vector<const Extent*> extents;
    for (const Extent* each = donor.slots.last; each != nullptr && extents.size() < kReclaimVictimsTried; each = each->before)
        extents.push_back(each);
    std::ranges::stable_sort(extents, {}, [](const Extent* each) { return each->occupants.size() - each->free.size(); });
    for (const Extent* extent : extents)
        if (Window window = window_at(extent->unit, donor, size, true); !window.blocks.empty()) return window;
    return {};
}

// Return the best window around one of the donor's extents. It includes other sizes only if the donor's have no room for a slot.
// A window `with_moves` has no blocks of `size`, so its moves never evict the victim that the requester has picked.
Store::Window Store::window_at(uint32_t unit, const SizeClass& donor, const SizeClass& size, bool with_moves) const {
    const auto is_donors = [&](const Extent& extent) { return extent.size == &donor.slots && can_vacate(extent, with_moves); };
    const auto is_any = [&](const Extent& extent) {
        return !(with_moves && extent.size == &size.slots) && can_vacate(extent, with_moves);
    };
    Run run = slots_.best_run(unit, size.slots, is_donors);
    if (run.units() == 0) run = slots_.best_run(unit, size.slots, is_any);
    return window_of(run);
}

Store::Window Store::window_of(Run run) const {
    Window window{run, {}};
    slots_.each(run.first, run.end, [&](Block& block) {
        window.blocks.push_back(&block);
        return true;
    });
    return window;
}

bool Store::can_vacate(const Extent& extent, bool with_moves) const {
    return slots_.each(extent.unit, extent.unit + extent.units, [&](Block& block) {
        return can_move(block) && (with_moves || !must_move(block));
    });
}

// Plan to vacate adjacent extents of this size and pool units, if they hold more slots together than apart. Such pieces
// are left where leases or other sizes were in the way, and by earlier releases.
bool Store::plan_repacking(SizeClass& size, Moves& moves) {
    if (size.repacking_pause != 0) {
        --size.repacking_pause;
        return false;
    }
    const Run run = slots_.next_to_repack(size.slots, [this](const Extent& extent) { return can_vacate(extent, true); });
    if (run.units() == 0) return false;
    const Window window = window_of(run);
    if (kRepackedOneIn * window.blocks.size() > size.lru.size()) return false;
    size.repacking_pause = kRepackedOneIn * window.blocks.size();
    return plan_or_withhold(window, size, moves);
}

// Plan to vacate an extent that has only blocks that must move, if the other extents of its size have free slots for them.
// No eviction leads to such an extent.
bool Store::plan_compaction(SizeClass& size, Moves& moves) {
    for (const auto& other : sizes_) {
        const bool sparse = other->lru.first_deferred() != nullptr && other->slots.last != nullptr &&
                            slots_.free_slots(other->slots) >= other->slots.last->slots;
        if (other.get() == &size || (other->retained == 0 && !sparse)) continue;
        const auto free_or_moved = [this](const auto& block) { return block == nullptr || must_move(*block); };
        size_t tries = kReclaimVictimsTried;
        for (const Extent* extent = other->slots.last; extent != nullptr && tries-- != 0; extent = extent->before) {
            if (!std::ranges::all_of(extent->occupants, free_or_moved)) continue;
            if (slots_.free_slots(other->slots) < uint64_t{extent->slots} * size.slots.units_min) break;
            const Window window = window_at(extent->unit, *other, size, true);
            if (window.blocks.empty() || !std::ranges::all_of(window.blocks, free_or_moved)) continue;
            return plan_or_withhold(window, size, moves);
        }
    }
    return false;
}

// Reserve a slot outside a window for its blocks that must move, or for all, evicting blocks of their size if none is free.
// Returns false, with nothing reserved, unless all of them get one.
bool Store::plan_moves(const Window& window, Moves& moves, bool moves_all) {
    const bool is_limited = moves.is_optional && !returned_share_.enabled();  // a disk copies in its own threads
    if (is_limited && !fits_budget(window, moves, moves_all)) return false;
    const auto inside = [&](const Block& block) {
        const auto [unit, units] = slots_.extent_of(block);
        return unit < window.run.end && window.run.first < unit + units;
    };
    Blocks unused;  // the window's own free slots, which stay taken so that the allocator offers others
    std::unordered_map<SizeClass*, Block*> cursors;
    const auto plan = [&](Block* from) {
        if (!moves_all && !must_move(*from)) return true;
        SizeClass& size = from->home->size;
        Block*& next = cursors.try_emplace(&size, size.lru.coldest()).first->second;
        for (;;) {
            auto to = make_block(from->space_id, nullptr, from->key(), from->length, 0);
            while (!take_slot(size, to)) {
                if (next == nullptr || next->deferred || !options_.evict) return false;
                Block& block = *std::exchange(next, size.lru.hotter(*next));
                if (evictable(block) && !defer_if_protected(block) && !inside(block)) evict(block);
            }
            if (!inside(*to)) {
                moves.push_back({slots_.occupant(*from), std::move(to)});
                return true;
            }
            unused.push_back(std::move(to));
        }
    };
    if (!std::ranges::all_of(window.blocks, plan)) {
        for (Move& move : moves) unused.push_back(std::move(move.to));
        moves.clear();
    }
    for (const BlockRef& block : unused) free_slot(*block);
    writing_ += moves.size();
    return !moves.empty();
}

}  // namespace p2pkv::store
