// Store statistics, and the consistency checks that tests run after each sequence of operations.
#include <unordered_map>
#include <unordered_set>

#include "store.hpp"

namespace p2pkv::store {

namespace {

State state_of(const Block& block) { return block.state.load(std::memory_order_relaxed); }

uint32_t pins_of(const Block& block) { return block.pins.load(std::memory_order_relaxed); }

}  // namespace

std::vector<std::pair<uint64_t, uint64_t>> Store::leased_bytes() const {
    const std::lock_guard lock(mutex_);
    return leases_.bytes_by_holder();
}

Stats Store::stats() const {
    const std::lock_guard lock(mutex_);
    Stats out{};
    out.capacity_bytes = options_.capacity_bytes;
    out.free_bytes = slots_.pool_bytes() + slots_.free_slot_bytes();
    out.live_bytes = live_bytes_;
    out.pinned_bytes = pinned_bytes_;
    out.quarantined_bytes = quarantine_bytes_;
    out.namespaces = spaces_.size();
    for (const auto& [id, space] : spaces_) out.blocks_live += space->listed.size();
    out.blocks_writing = writing_;
    out.blocks_unlisted = unlisted_;
    out.blocks_quarantined = parked_by_fence_;
    for (const auto& [token, blocks] : parked_) out.blocks_quarantined += blocks.size();
    out.leases = leases_.size();
    out.commits = counters_.commits;
    out.aborts = counters_.aborts;
    out.evictions = counters_.evictions;
    out.extents_reclaimed = counters_.extents_reclaimed;
    out.quarantines = counters_.quarantines;
    out.leases_expired = counters_.leases_expired;
    out.no_space = counters_.no_space;
    return out;
}

void Store::ignore_leases_for_tests(bool ignore) {
    const std::lock_guard lock(mutex_);
    ignore_leases_ = ignore;
}

std::string Store::problem() const {
    const std::lock_guard lock(mutex_);
    for (auto found : {slots_.problem(), leases_.problem(), problem_of_blocks(), problem_of_sums(), problem_of_table()})
        if (!found.empty()) return found;
    return {};
}

// Check that each allocated slot's block has a state consistent with the tables, and a pin count that matches its leases.
std::string Store::problem_of_blocks() const {
    std::unordered_map<const Block*, uint32_t> pins;
    std::unordered_set<const Blocks*> sets;
    leases_.each([&](const Lease& lease) {
        if (!sets.insert(lease.blocks.get()).second) return;
        for (const BlockRef& block : *lease.blocks) ++pins[block.get()];
    });
    std::unordered_set<const Block*> parked;
    for (const auto& [token, blocks] : parked_) parked.insert(blocks.begin(), blocks.end());
    std::string problem;
    slots_.each(0, slots_.units(), [&](const Block& block) {
        const auto leased = pins.find(&block);
        const Space* home = block.home;
        if (pins_of(block) != (leased == pins.end() ? 0 : leased->second)) problem = "pins are not those of the leases";
        if (leased != pins.end()) pins.erase(leased);
        const bool listed = home != nullptr && home == find(block.space_id) && home->blocks.find(block.key()) == &block;
        switch (state_of(block)) {
            case State::live:
                if (!listed) problem = "live, but not listed";
                if (!block.has_checksum) problem = "live without a checksum";
                break;
            case State::writing:
                if (pins_of(block) != 0) problem = "pinned before it was written";
                if (home != nullptr && !listed) problem = "being written, but not in its namespace's table";
                break;
            case State::unlisted:
                if (pins_of(block) == 0) problem = "unlisted, but not leased";
                break;
            case State::parked:
                if (parked.count(&block) == 0 && !block.fenced) problem = "parked under no token";
                break;
            case State::free:
                problem = "free, but it has a slot";
        }
        return problem.empty();
    });
    if (problem.empty() && !pins.empty()) problem = "a leased block has lost its slot";
    return problem;
}

// Check that every listed block has a slot, and that the running totals match a recount.
std::string Store::problem_of_sums() const {
    size_t blocks[5] = {};
    uint64_t bytes[5] = {};
    uint64_t pinned = 0;
    slots_.each(0, slots_.units(), [&](const Block& block) {
        ++blocks[static_cast<size_t>(state_of(block))];
        bytes[static_cast<size_t>(state_of(block))] += block.length;
        if (pins_of(block) != 0) pinned += block.length;
        return true;
    });
    const auto count = [&](State state) { return blocks[static_cast<size_t>(state)]; };
    const auto sum = [&](State state) { return bytes[static_cast<size_t>(state)]; };

    std::unordered_map<const SizeClass*, size_t> live, namespaces;
    size_t listed = 0, known = 0, parked = parked_by_fence_;
    for (const auto& [id, space] : spaces_) {
        listed += space->listed.size();
        known += space->blocks.size();
        live[&space->size] += space->listed.size();
        ++namespaces[&space->size];
        size_t chained = 0, in_table = 0, returned = 0, tentative = 0;
        for (const Block* block = space->listed.front(); block != nullptr; block = space->listed.after(*block)) {
            if (state_of(*block) != State::live || block->home != space.get()) return "listed, but not live";
            ++chained;
            returned += block->returned;
            tentative += block->tentative;
        }
        if (returned != space->returned || tentative != space->tentative) return "a namespace's returned blocks do not add up";
        space->blocks.each([&](const Block&) { ++in_table; });
        if (chained != space->listed.size() || in_table != space->blocks.size()) return "a namespace's block count is wrong";
    }
    for (const auto& [token, of] : parked_) parked += of.size();
    if (listed != count(State::live)) return "a listed block has lost its slot";
    if (known - listed > count(State::writing)) return "a reservation has lost its slot";
    if (parked != count(State::parked)) return "a quarantined block has lost its slot";
    if (writing_ != count(State::writing)) return "reservations do not add up";
    if (unlisted_ != count(State::unlisted)) return "unlisted blocks do not add up";
    if (live_bytes_ != sum(State::live)) return "live bytes do not add up";
    if (quarantine_bytes_ != sum(State::parked)) return "quarantined bytes do not add up";
    if (pinned_bytes_ != pinned) return "pinned bytes do not add up";
    if (namespaces.size() != sizes_.size()) return "the size classes do not match the namespaces";
    for (const auto& size : sizes_) {
        if (namespaces[size.get()] != size->namespaces) return "the size classes do not match the namespaces";
        if (size->lru.size() != live[size.get()]) return "the LRU has lost blocks";
        if (!size->lru.in_order()) return "chosen, cold or returned blocks are out of place in the LRU";
    }
    return {};
}

// Check that the slot table describes exactly the occupied slots.
std::string Store::problem_of_table() const {
    if (table_ == nullptr) return {};
    size_t slots = 0, records = 0, unverified = 0;
    const bool described = slots_.each(0, slots_.units(), [&](const Block& block) {
        const SlotStatus status = table_->status(block.record);
        const bool live = state_of(block) == State::live;
        ++slots;
        unverified += live && !block.verified;
        return (*table_)[block.record].offset == block.offset &&
               status.content == (live ? SlotStatus::block : SlotStatus::no_block) &&
               (status.since != 0) == (!live || block.fenced || pins_of(block) != 0);
    });
    if (!described) return "a slot does not match its record";
    for (uint32_t number = 0; number < table_->size(); ++number) records += table_->status(number).content != SlotStatus::unused;
    if (records != slots) return "a record has no slot";
    return unverified == unverified_ ? "" : "unverified blocks do not add up";
}

}  // namespace p2pkv::store
