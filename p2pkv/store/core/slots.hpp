// The slot allocator: divides the arena into extents and slots. It only computes offsets and never accesses the memory.
//
// The arena is divided into units. An extent is a run of adjacent units that holds slots of one size, shared by all layouts
// with that slot size. When its last slot is freed, an extent returns to the pool, where any size may take it. (This is
// the slab allocator of Bonwick 1994, with pages that move between classes as in memcached.)
//
// The bytes behind an extent's last slot are wasted: a quarter of one 64 MiB unit for slots of 23.5 MiB, but 2 % of three.
// An extent's length is therefore chosen for its slot size, also when its units come from another size.
//
// 1. Allocated slots never overlap. A slot lies within one extent, and an extent within the arena.
// 2. Slots are reused while cache-warm: within an extent, the most recently freed first and never-used ones last.
// 3. A single counter numbers all allocations, so a slot's generation increases at each reuse, across size changes too.
//
// A run can be withheld from allocation, so that it stays empty while its blocks are moved out over several calls.
//
// The overhead is 16 bytes per slot used since its extent was assigned, plus 4 while the slot is free.
#pragma once
#include <algorithm>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "block.hpp"

namespace p2pkv::store {

constexpr uint64_t kPageBytes = 4096;  // the slots' alignment, which O_DIRECT needs; the same for every system page size

struct SlotSize;

// A run of units holding slots of one size. A null occupant is a free slot; slots beyond `occupants` were never used.
struct Extent {
    SlotSize* size;
    uint32_t unit;
    uint32_t units;
    uint64_t base;
    uint32_t slots;
    std::vector<uint32_t> free;
    std::vector<BlockRef> occupants;
    bool partial = false;  // has a free slot and is not withheld, so it is in its size's list
    Extent* before = nullptr;
    Extent* after = nullptr;

    uint64_t free_slots() const { return free.size() + slots - occupants.size(); }
    bool full() const { return free.empty() && occupants.size() == slots; }
};

// The units [first, end).
struct Run {
    uint32_t first = 0, end = 0;
    uint32_t units() const { return end - first; }
};

// A slot size, with its preferred extent length and the list of its extents that have a free slot.
struct SlotSize {
    uint64_t slot_bytes;
    uint32_t units;
    uint32_t units_min;
    Extent* last = nullptr;  // the tail of that list, which allocations use first
    uint64_t free = 0;       // the free slots in that list's extents
    uint32_t next_checked = 0;  // the unit that `next_to_repack` looks at next
    Run withheld{};             // the run that is being vacated for this size, if any
};

class Slots {
  public:
    // Throws std::invalid_argument unless extent_bytes is a positive multiple of 4096 and fits the capacity.
    Slots(uint64_t capacity_bytes, uint64_t extent_bytes);

    // Register a slot size without allocating; idempotent. Returns null if one slot is larger than the arena.
    // Throws std::invalid_argument unless the size is a positive multiple of 4096.
    SlotSize* open(uint64_t slot_bytes);

    // Allocate a slot for the block, and set its offset and generation. Returns false if no slot is free.
    bool take(SlotSize& size, const BlockRef& block);

    // Restore a block from the journal to its offset, in the extent (unit, units). Returns false if that is not a valid slot
    // of this size, or is taken. No other method may be called between the first `put_back` and `settle`.
    bool put_back(SlotSize& size, uint32_t unit, uint32_t units, const BlockRef& block);
    // Finish a restore by building the free lists from the gaps between the restored blocks.
    void settle();
    uint64_t next_generation() { return ++generation_; }
    // Ensure that all future generations are greater than `last`.
    void skip_generations(uint64_t last) { generation_ = std::max(generation_, last); }
    // Return the first unit and the unit count of the block's extent.
    std::pair<uint32_t, uint32_t> extent_of(const Block& block) const;

    // Free a slot and drop its reference to the block. Throws std::logic_error on a double free.
    void free(uint64_t offset);

    // Return the slot's reference to this block, or null if the block occupies no slot.
    BlockRef occupant(const Block& block) const;

    // Visit the blocks of all extents that overlap units [first, end), until `visit` returns false.
    template <class Visit>
    bool each(uint32_t first, uint32_t end, Visit&& visit) const {
        for (uint32_t unit = first; unit < end;) {
            const Extent* extent = by_unit_[unit];
            if (extent == nullptr) {
                ++unit;
                continue;
            }
            for (const BlockRef& block : extent->occupants)
                if (block != nullptr && !visit(*block)) return false;
            unit = extent->unit + extent->units;
        }
        return true;
    }

    // Return the run around a unit that suits a slot size best, or an empty run if none holds a slot. It consists of pool
    // units and of whole extents that `may_take` accepts.
    using MayTake = std::function<bool(const Extent&)>;
    Run best_run(uint32_t unit, const SlotSize& size, const MayTake& may_take) const;
    // Return such a run of this size's extents that would hold clearly more slots if it were assigned again, or an empty run.
    // Each call looks only around the next extent or pool unit in turn.
    Run next_to_repack(SlotSize& size, const MayTake& may_take);

    // Stop allocating from a run that `best_run` or `next_to_repack` has returned. A size has at most one such run.
    void withhold(SlotSize& size, Run run);
    // Allocate from the size's withheld run again. Returns false if it has none.
    bool release(SlotSize& size);

    uint64_t extent_bytes() const { return extent_bytes_; }
    uint32_t units() const { return units_; }
    // The number of slots of this size that can be allocated without evicting.
    uint64_t free_slots(const SlotSize& size) const;
    // Whether the pool has enough adjacent units for a slot of this size.
    bool can_assign(const SlotSize& size) const { return best_pool_run(size).units() != 0; }
    uint64_t pool_bytes() const { return pool_units_ * extent_bytes_; }
    uint64_t free_slot_bytes() const { return free_slot_bytes_; }

    // Describe an inconsistency in the allocator, or return an empty string. For tests.
    std::string problem() const;

  private:
    Extent* assign(SlotSize& size);
    Extent* assign_at(SlotSize& size, uint32_t unit, uint32_t units);
    void unassign(Extent& extent);
    static void append(Extent& extent);
    static void remove(Extent& extent);
    uint64_t slots_in(uint64_t units, const SlotSize& size) const { return units * extent_bytes_ / size.slot_bytes; }
    double wasted_share(uint32_t units, const SlotSize& size) const;
    double cost(uint32_t units, const SlotSize& size) const;
    bool is_assignable(uint32_t unit) const { return by_unit_[unit] == nullptr && !is_withheld_[unit]; }
    uint64_t assignable_units() const { return pool_units_ - withheld_pool_units_; }
    void set_withheld(Run run, bool is_withheld);
    Run span_at(uint32_t unit) const;
    std::vector<Run> runs_around(uint32_t unit, const SlotSize& size, const MayTake& may_take) const;
    double gained_share(Run run, const SlotSize& size) const;
    Run best_pool_run(const SlotSize& size) const;
    uint32_t units_to_assign(uint32_t available, const SlotSize& size) const;

    const uint64_t extent_bytes_;
    const uint32_t units_;
    uint64_t generation_ = 0;
    uint64_t free_slot_bytes_ = 0;
    uint64_t pool_units_;
    uint64_t withheld_pool_units_ = 0;
    std::vector<bool> is_withheld_;                 // by unit
    std::vector<Extent*> by_unit_;                  // null: in the pool
    std::vector<std::unique_ptr<Extent>> extents_;  // at the extent's first unit
    std::vector<std::unique_ptr<SlotSize>> sizes_;
};

}  // namespace p2pkv::store
