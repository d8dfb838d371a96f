// Serializes blocks as journal records, and rebuilds a store from them.
#include "records.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <ranges>
#include <string>
#include <tuple>
#include <unordered_set>

#include "../../index/core/index_key.hpp"
#include "store.hpp"

#define XXH_INLINE_ALL
#include "xxhash.h"

namespace p2pkv::store {

namespace {

uint64_t check_of(const Record& record) {
    return XXH3_64bits(reinterpret_cast<const char*>(&record) + sizeof record.check, sizeof record - sizeof record.check);
}

std::string packed(Record& record) {
    record.check = check_of(record);
    return {reinterpret_cast<const char*>(&record), sizeof record};
}

void set_identity(Record& record, Kind kind, uint64_t space, std::string_view key) {
    record.kind = kind;
    record.space = space;
    record.key_bytes = static_cast<uint8_t>(key.size());
    std::memcpy(record.key, key.data(), key.size());
}

// Serialize a committed block. Reads only constant fields, so it needs no lock. `extent` is (first unit, unit count).
std::string packed(const Block& block, std::pair<uint32_t, uint32_t> extent, bool returned) {
    Record record{};
    set_identity(record, Kind::here, block.space_id, block.key());
    record.generation = block.generation;
    record.offset = block.offset;
    record.length = block.length;
    std::tie(record.unit, record.units) = extent;
    record.checksum = block.checksum;
    record.returned = returned;
    return packed(record);
}

// A restore confirms every mark, and after a crash it knows only the order of writing. A batch job's tentative marks would
// then displace the older confirmed ones, so only a journal in eviction order has them.
bool is_confirmed(const Block& block) { return block.returned && !block.tentative; }

}  // namespace

std::string Store::record(const Block& block, bool with_tentative) const {
    const std::lock_guard lock(mutex_);
    const bool here = block.state.load(std::memory_order_relaxed) == State::live && slots_.occupant(block) != nullptr;
    const bool is_marked = with_tentative ? block.returned : is_confirmed(block);
    return here ? packed(block, slots_.extent_of(block), is_marked) : std::string();
}

std::string Store::record_gone(uint64_t space, std::string_view key) {
    Record record{};
    set_identity(record, Kind::gone, space, key.substr(0, kKeyBytesMax));
    const std::lock_guard lock(mutex_);
    record.generation = slots_.next_generation();
    return packed(record);
}

std::string Store::mark_returned(uint64_t space, KeySpan keys, double now, bool tentative) {
    std::string out;
    visit_backwards(space, keys, [&](Block& block) {
        if (block.unneeded || is_confirmed(block) || (block.returned && tentative)) return false;
        set_returned(block, now, tentative);
        if (tentative) return false;
        Record record{};
        set_identity(record, Kind::returned, space, block.key());
        record.generation = block.generation;
        record.returned = true;
        out += packed(record);
        return true;
    });
    return out;
}

std::string Store::records() const {
    std::vector<std::tuple<BlockRef, std::pair<uint32_t, uint32_t>, bool>> here;
    {
        const std::lock_guard lock(mutex_);
        for (const auto& [id, space] : spaces_)
            for (const Block* block = space->listed.front(); block != nullptr; block = space->listed.after(*block))
                here.emplace_back(slots_.occupant(*block), slots_.extent_of(*block), is_confirmed(*block));
    }
    std::string out;
    out.reserve(here.size() * sizeof(Record));
    for (const auto& [block, extent, returned] : here) out += packed(*block, extent, returned);
    return out;
}

Store::Restored Store::restore(std::string_view records, double now) {
    Restored out{0, 0};
    std::vector<const Record*> valid;
    valid.reserve(records.size() / sizeof(Record));
    for (size_t at = 0; at + sizeof(Record) <= records.size(); at += sizeof(Record)) {
        const auto* record = reinterpret_cast<const Record*>(records.data() + at);
        const bool intact = check_of(*record) == record->check && record->key_bytes <= kKeyBytesMax;
        if (intact) valid.push_back(record);
        out.damaged += !intact;
    }
    std::stable_sort(valid.begin(), valid.end(), [](auto* a, auto* b) { return a->generation > b->generation; });

    const std::lock_guard lock(mutex_);
    std::unordered_set<std::string> gone;
    for (const Record* record : valid) {
        const std::string_view key{record->key, record->key_bytes};
        if (record->kind == Kind::gone) {
            gone.insert(std::string(reinterpret_cast<const char*>(&record->space), sizeof record->space).append(key));
            slots_.skip_generations(record->generation);
            continue;
        }
        Space* space = find(record->space);
        if (space == nullptr || record->length != space->block_bytes || key.size() < kKeyBytesMin) continue;
        if (space->blocks.find(key) != nullptr) continue;
        if (!gone.empty() &&
            gone.count(std::string(reinterpret_cast<const char*>(&record->space), sizeof record->space).append(key)) != 0)
            continue;
        auto block = make_block(space->id, space, key, space->block_bytes, now);
        block->offset = record->offset;
        block->generation = record->generation;
        if (!slots_.put_back(space->size.slots, record->unit, record->units, block)) continue;
        block->checksum = record->checksum;
        block->has_checksum.store(true, std::memory_order_release);
        block->state.store(State::live, std::memory_order_relaxed);
        space->blocks.insert(*block);
        space->listed.push_front(*block);
        space->size.lru.insert_coldest(*block);
        live_bytes_ += block->length;
        events_.add(index::index_key(space->id, key), Tier::dram, space->id);
        ++out.blocks;
    }
    // The journal has no times of use. Returned blocks count as older, so that those beyond their share go first.
    const double just_before = std::nextafter(now, -std::numeric_limits<double>::infinity());
    for (const Record* record : valid | std::views::reverse) {
        const Space* space = record->returned ? find(record->space) : nullptr;
        if (space == nullptr || record->key_bytes < kKeyBytesMin) continue;
        Block* block = find_live(*space, {record->key, record->key_bytes});
        if (block != nullptr && !block->returned) set_returned(*block, just_before, false);
    }
    slots_.settle();
    return out;
}

}  // namespace p2pkv::store
