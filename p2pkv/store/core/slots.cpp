#include "slots.hpp"

#include <algorithm>
#include <stdexcept>

namespace p2pkv::store {

namespace {

// How many extent lengths above the shortest possible one are compared for a slot size that packs badly into units.
constexpr uint32_t kUnitsTried = 16;

// An extent is one unit longer only if that saves this share of it. A long extent takes long to move to another slot size.
constexpr double kCostPerUnit = 1.0 / 128;
// The same for slots of more than half a unit. Even a long extent has few of them, and short ones waste up to a tenth.
constexpr double kCostPerUnitOfLargeSlots = 1.0 / 256;
// In an arena of few units, an extent that takes all of them must save this share. It leaves nothing for another size.
constexpr double kCostOfArena = 1.0 / 4;

// To save a slot, an extent may take one in this many of the arena's units, or just under twice its preferred length.
constexpr uint32_t kLongestOneIn = 16;

// How many units above the preferred length are compared for a run of whole extents, whose lengths may not add up to it.
constexpr uint32_t kUnitsSearched = 8;

// A run is repacked only if more than this share of it becomes usable.
constexpr double kRepackingGainMin = 1.0 / 32;

uint32_t count_units(uint64_t capacity_bytes, uint64_t extent_bytes) {
    if (extent_bytes < kPageBytes || extent_bytes % kPageBytes != 0)
        throw std::invalid_argument("extent_bytes must be a positive multiple of 4096");
    if (capacity_bytes < extent_bytes) throw std::invalid_argument("the arena is smaller than one extent");
    if (capacity_bytes / extent_bytes > UINT32_MAX) throw std::invalid_argument("the arena has too many extents");
    return static_cast<uint32_t>(capacity_bytes / extent_bytes);
}

}  // namespace

Slots::Slots(uint64_t capacity_bytes, uint64_t extent_bytes)
    : extent_bytes_(extent_bytes),
      units_(count_units(capacity_bytes, extent_bytes)),
      pool_units_(units_),
      is_withheld_(units_),
      by_unit_(units_),
      extents_(units_) {}

SlotSize* Slots::open(uint64_t slot_bytes) {
    for (const auto& size : sizes_)
        if (size->slot_bytes == slot_bytes) return size.get();
    if (slot_bytes < kPageBytes || slot_bytes % kPageBytes != 0)
        throw std::invalid_argument("slot_bytes must be a positive multiple of 4096");
    const uint64_t units_min = (slot_bytes + extent_bytes_ - 1) / extent_bytes_;
    if (units_min > units_) return nullptr;
    SlotSize size{slot_bytes, static_cast<uint32_t>(units_min), static_cast<uint32_t>(units_min)};
    const uint64_t end = std::min<uint64_t>(units_min + kUnitsTried, uint64_t{units_} + 1);
    for (uint32_t units = size.units_min; units < end; ++units)
        if (cost(units, size) < cost(size.units, size)) size.units = units;
    sizes_.push_back(std::make_unique<SlotSize>(size));
    return sizes_.back().get();
}

bool Slots::take(SlotSize& size, const BlockRef& block) {
    Extent* extent = size.last != nullptr ? size.last : assign(size);
    if (extent == nullptr) return false;
    uint64_t index;
    if (!extent->free.empty()) {
        index = extent->free.back();
        extent->free.pop_back();
        extent->occupants[index] = block;
    } else {
        index = extent->occupants.size();
        extent->occupants.push_back(block);
    }
    if (extent->full()) remove(*extent);
    free_slot_bytes_ -= size.slot_bytes;
    --size.free;
    block->generation = ++generation_;
    block->offset = extent->base + index * size.slot_bytes;
    return true;
}

void Slots::free(uint64_t offset) {
    const uint64_t unit = offset / extent_bytes_;
    Extent* extent = unit < units_ ? by_unit_[unit] : nullptr;
    if (extent == nullptr) throw std::logic_error("freed a slot of an extent that is not in use");
    const uint64_t slot_bytes = extent->size->slot_bytes;
    const uint64_t index = (offset - extent->base) / slot_bytes;
    if ((offset - extent->base) % slot_bytes != 0 || index >= extent->occupants.size() || !extent->occupants[index])
        throw std::logic_error("freed a slot that is not taken");
    extent->occupants[index].reset();
    extent->free.push_back(static_cast<uint32_t>(index));
    free_slot_bytes_ += slot_bytes;
    const bool is_withheld = is_withheld_[unit];
    extent->size->free += !is_withheld;
    if (extent->free.size() == extent->occupants.size()) {
        unassign(*extent);
    } else if (!extent->partial && !is_withheld) {
        append(*extent);  // the last extent is used first, so this cache-warm slot is reused next
    }
}

BlockRef Slots::occupant(const Block& block) const {
    const uint64_t unit = block.offset / extent_bytes_;
    const Extent* extent = unit < units_ ? by_unit_[unit] : nullptr;
    if (extent == nullptr) return nullptr;
    const uint64_t index = (block.offset - extent->base) / extent->size->slot_bytes;
    if (index >= extent->occupants.size() || extent->occupants[index].get() != &block) return nullptr;
    return extent->occupants[index];
}

uint64_t Slots::free_slots(const SlotSize& size) const {
    const uint64_t in_pool = assignable_units() / size.units * slots_in(size.units, size);
    return in_pool + size.free;
}

double Slots::wasted_share(uint32_t units, const SlotSize& size) const {
    const uint64_t bytes = units * extent_bytes_;
    return static_cast<double>(bytes % size.slot_bytes) / static_cast<double>(bytes);
}

// Return how badly an extent of this length suits a slot size. Only the lengths from `units_min` on may be compared.
double Slots::cost(uint32_t units, const SlotSize& size) const {
    const bool is_large = 2 * size.slot_bytes > extent_bytes_;
    const double cost_per_unit = std::max(is_large ? kCostPerUnitOfLargeSlots : kCostPerUnit, kCostOfArena / units_);
    return wasted_share(units, size) + cost_per_unit * (units - size.units_min);
}

// Return the extent that contains a unit, or the unit itself if it is in the pool.
Run Slots::span_at(uint32_t unit) const {
    const Extent* extent = by_unit_[unit];
    return extent == nullptr ? Run{unit, unit + 1} : Run{extent->unit, extent->unit + extent->units};
}

// Return the runs of whole extents and pool units that contain a unit and hold a slot.
std::vector<Run> Slots::runs_around(uint32_t unit, const SlotSize& size, const MayTake& may_take) const {
    const auto is_available = [&](uint32_t at) {
        return !is_withheld_[at] && (by_unit_[at] == nullptr || may_take(*by_unit_[at]));
    };
    if (!is_available(unit)) return {};
    const Run middle = span_at(unit);
    // A run of this length is not extended. Every length suits a size that prefers single units.
    const uint32_t reach = size.units == 1 ? 1 : size.units + kUnitsSearched;
    std::vector<uint32_t> firsts{middle.first};
    while (middle.end - firsts.back() < reach && firsts.back() != 0 && is_available(firsts.back() - 1))
        firsts.push_back(span_at(firsts.back() - 1).first);
    std::vector<uint32_t> ends{middle.end};
    while (ends.back() - middle.first < reach && ends.back() != units_ && is_available(ends.back()))
        ends.push_back(span_at(ends.back()).end);
    std::vector<Run> runs;
    for (const uint32_t first : firsts)
        for (const uint32_t end : ends)
            if (end - first >= size.units_min) runs.push_back({first, end});
    return runs;
}

Run Slots::best_run(uint32_t unit, const SlotSize& size, const MayTake& may_take) const {
    // Runs that are aligned like those of an empty arena leave no gaps between them that are too short for another one.
    const auto rank = [&](Run run) { return std::pair(cost(run.units(), size), run.first % size.units); };
    const std::vector<Run> runs = runs_around(unit, size, may_take);
    return runs.empty() ? Run{} : std::ranges::min(runs, {}, rank);
}

// Return the share of a run of this size's extents and pool units that becomes usable if it is assigned again.
double Slots::gained_share(Run run, const SlotSize& size) const {
    double gained_slots = 0;
    for (uint32_t left = run.units(); left >= size.units_min;) {
        const uint32_t units = units_to_assign(left, size);
        gained_slots += static_cast<double>(slots_in(units, size));
        left -= units;
    }
    for (uint32_t unit = run.first; unit < run.end; unit = span_at(unit).end)
        gained_slots -= by_unit_[unit] == nullptr ? 0 : by_unit_[unit]->slots;
    return gained_slots * static_cast<double>(size.slot_bytes) / static_cast<double>(run.units() * extent_bytes_);
}

Run Slots::next_to_repack(SlotSize& size, const MayTake& may_take) {
    const uint32_t unit = size.next_checked;
    size.next_checked = span_at(unit).end % units_;
    const Extent* extent = by_unit_[unit];
    const double usual_waste = std::max(kRepackingGainMin, wasted_share(size.units, size));
    if (extent != nullptr && (extent->size != &size || wasted_share(extent->units, size) <= usual_waste)) return {};
    const auto is_own = [&](const Extent& each) { return each.size == &size && may_take(each); };
    std::vector<Run> runs = runs_around(unit, size, is_own);
    std::erase_if(runs, [&](Run run) { return gained_share(run, size) <= kRepackingGainMin; });
    return runs.empty() ? Run{} : std::ranges::min(runs, {}, [&](Run run) { return cost(run.units(), size); });
}

void Slots::withhold(SlotSize& size, Run run) {
    if (size.withheld.units() != 0) throw std::logic_error("withheld a second run for one slot size");
    size.withheld = run;
    set_withheld(run, true);
}

bool Slots::release(SlotSize& size) {
    const Run run = std::exchange(size.withheld, Run{});
    set_withheld(run, false);
    return run.units() != 0;
}

void Slots::set_withheld(Run run, bool is_withheld) {
    std::fill(is_withheld_.begin() + run.first, is_withheld_.begin() + run.end, is_withheld);
    for (uint32_t unit = run.first; unit < run.end; unit = span_at(unit).end) {
        Extent* extent = by_unit_[unit];
        if (extent == nullptr) {
            withheld_pool_units_ = is_withheld ? withheld_pool_units_ + 1 : withheld_pool_units_ - 1;
        } else if (is_withheld && extent->partial) {
            extent->size->free -= extent->free_slots();
            remove(*extent);
        } else if (!is_withheld && !extent->full()) {
            extent->size->free += extent->free_slots();
            append(*extent);
        }
    }
}

// Return the units for a new extent, or an empty run. If the pool is fragmented, the run may be shorter than preferred.
// Low units go first, because those are faulted in first, and are left if a disk's capacity is lowered.
Run Slots::best_pool_run(const SlotSize& size) const {
    if (assignable_units() < size.units_min) return {};  // the common case in a full arena
    Run longest;
    for (Run run; run.end != units_ && longest.units() < size.units;) {
        run.first = static_cast<uint32_t>(std::find(by_unit_.begin() + run.end, by_unit_.end(), nullptr) - by_unit_.begin());
        while (run.first != units_ && !is_assignable(run.first)) ++run.first;
        run.end = run.first;
        while (run.end != units_ && is_assignable(run.end) && run.units() < size.units + kUnitsTried) ++run.end;
        if (run.units() > longest.units()) longest = run;
    }
    if (longest.units() < size.units_min) return {};
    return {longest.first, longest.first + units_to_assign(longest.units(), size)};
}

// Return how many of the adjacent pool units an extent takes. If possible, the last few are divided without losing a slot.
uint32_t Slots::units_to_assign(uint32_t available, const SlotSize& size) const {
    if (size.units == 1 || available >= size.units + kUnitsTried) return size.units;
    const uint32_t shortest = std::min(size.units, available);
    const uint32_t longest = std::min(available, std::max(2 * size.units - 1, units_ / kLongestOneIn));
    for (uint32_t units = shortest; units <= longest; ++units)
        if (slots_in(units, size) + slots_in(available - units, size) == slots_in(available, size)) return units;
    return shortest;
}

Extent* Slots::assign(SlotSize& size) {
    const Run run = best_pool_run(size);
    return run.units() == 0 ? nullptr : assign_at(size, run.first, run.units());
}

Extent* Slots::assign_at(SlotSize& size, uint32_t unit, uint32_t units) {
    auto extent = std::make_unique<Extent>();
    extent->size = &size;
    extent->unit = unit;
    extent->units = units;
    extent->base = unit * extent_bytes_;
    extent->slots = static_cast<uint32_t>(units * extent_bytes_ / size.slot_bytes);
    extent->occupants.reserve(extent->slots);
    pool_units_ -= units;
    std::fill_n(by_unit_.begin() + unit, units, extent.get());
    free_slot_bytes_ += extent->slots * size.slot_bytes;
    size.free += extent->slots;
    append(*extent);
    return (extents_[unit] = std::move(extent)).get();
}

bool Slots::put_back(SlotSize& size, uint32_t unit, uint32_t units, const BlockRef& block) {
    if (units < size.units_min || units > units_ || unit > units_ - units) return false;
    const uint64_t base = unit * extent_bytes_, slots = units * extent_bytes_ / size.slot_bytes;
    const uint64_t index = (block->offset - base) / size.slot_bytes;
    if (block->offset < base || (block->offset - base) % size.slot_bytes != 0 || index >= slots) return false;
    Extent* extent = by_unit_[unit];
    if (extent == nullptr) {
        for (uint32_t i = 0; i < units; ++i)
            if (by_unit_[unit + i] != nullptr) return false;
        extent = assign_at(size, unit, units);
    } else if (extent->size != &size || extent->unit != unit || extent->units != units) {
        return false;
    }
    if (extent->occupants.size() <= index) extent->occupants.resize(index + 1);
    if (extent->occupants[index] != nullptr) return false;
    extent->occupants[index] = block;
    free_slot_bytes_ -= size.slot_bytes;
    --size.free;
    generation_ = std::max(generation_, block->generation);
    return true;
}

void Slots::settle() {
    for (const auto& extent : extents_) {
        if (extent == nullptr) continue;
        extent->free.clear();
        for (size_t i = extent->occupants.size(); i-- != 0;)
            if (extent->occupants[i] == nullptr) extent->free.push_back(static_cast<uint32_t>(i));
        if (extent->full() && extent->partial) remove(*extent);
    }
}

std::pair<uint32_t, uint32_t> Slots::extent_of(const Block& block) const {
    const Extent& extent = *by_unit_[block.offset / extent_bytes_];
    return {extent.unit, extent.units};
}

void Slots::unassign(Extent& extent) {
    if (extent.partial) remove(extent);
    pool_units_ += extent.units;
    std::fill_n(by_unit_.begin() + extent.unit, extent.units, nullptr);
    free_slot_bytes_ -= extent.slots * extent.size->slot_bytes;
    if (is_withheld_[extent.unit]) {
        withheld_pool_units_ += extent.units;
    } else {
        extent.size->free -= extent.slots;
    }
    extents_[extent.unit].reset();
}

void Slots::append(Extent& extent) {
    extent.partial = true;
    extent.before = extent.size->last;
    extent.after = nullptr;
    if (extent.before != nullptr) extent.before->after = &extent;
    extent.size->last = &extent;
}

void Slots::remove(Extent& extent) {
    extent.partial = false;
    if (extent.before != nullptr) extent.before->after = extent.after;
    (extent.after != nullptr ? extent.after->before : extent.size->last) = extent.before;
    extent.before = extent.after = nullptr;
}

std::string Slots::problem() const {
    uint64_t pool = 0, withheld_pool = 0, free_slot_bytes = 0;
    size_t partial = 0, found = 0;
    for (uint32_t unit = 0; unit < units_;) {
        const Extent* extent = by_unit_[unit];
        if (extent == nullptr) {
            ++pool;
            withheld_pool += is_withheld_[unit];
            if (extents_[unit] != nullptr) return "an extent in the pool";
            ++unit;
            continue;
        }
        if (extent->unit != unit || extents_[unit].get() != extent) return "extents overlap";
        for (uint32_t i = 0; i < extent->units; ++i)
            if (by_unit_[unit + i] != extent) return "extents overlap";
        const uint64_t slot_bytes = extent->size->slot_bytes;
        if (extent->slots * slot_bytes > extent->units * extent_bytes_) return "slots exceed their extent";
        if (extent->occupants.size() > extent->slots) return "an extent has more slots than fit";
        size_t vacant = 0;
        for (const BlockRef& block : extent->occupants) vacant += block == nullptr;
        auto free = extent->free;
        std::sort(free.begin(), free.end());
        if (std::adjacent_find(free.begin(), free.end()) != free.end()) return "a slot is free twice";
        for (const uint32_t index : free)
            if (index >= extent->occupants.size() || extent->occupants[index] != nullptr) return "a free slot is taken";
        if (free.size() != vacant) return "a free list is not the extent's free slots";
        if (vacant == extent->occupants.size()) return "an extent is empty but not in the pool";
        for (size_t i = 0; i < extent->occupants.size(); ++i)
            if (extent->occupants[i] && extent->occupants[i]->offset != extent->base + i * slot_bytes)
                return "a block's offset does not match its slot";
        free_slot_bytes += (extent->slots - extent->occupants.size() + vacant) * slot_bytes;
        if (extent->partial == (extent->full() || is_withheld_[unit])) return "a free slot cannot be found";
        partial += extent->partial;
        unit += extent->units;
    }
    for (const auto& size : sizes_) {
        uint64_t free = 0;
        for (const Extent* extent = size->last; extent != nullptr; extent = extent->before) {
            if (!extent->partial || extent->size != size.get()) return "a full extent among those with free slots";
            free += extent->free_slots();
            ++found;
        }
        if (free != size->free) return "a slot size's free slots do not add up";
    }
    if (found != partial) return "a free slot cannot be found";
    if (pool != pool_units_ || withheld_pool != withheld_pool_units_) return "the pool does not add up";
    if (free_slot_bytes != free_slot_bytes_) return "free slots do not add up";
    return {};
}

}  // namespace p2pkv::store
