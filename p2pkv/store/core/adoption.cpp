// Adoption: rebuilds a store from the slot table of an earlier run, and tracks the fenced slots and unverified blocks.
#include <algorithm>
#include <cmath>
#include <string>

#include "../../index/core/index_key.hpp"
#include "store.hpp"

namespace p2pkv::store {

namespace {

constexpr auto kRelaxed = std::memory_order_relaxed;

// Bounds how long `next_unverified` holds the mutex.
constexpr size_t kUnverifiedScanned = 1024;

bool awaits_verification(const Block& block) {
    return block.state.load(kRelaxed) == State::live && !block.verified.load(kRelaxed);
}

}  // namespace

// Each write to the table or the directory leaves both valid, so an adoption that is killed can be repeated.
Store::Adopted Store::adopt(int table_fd, uint32_t run, bool keep_directory, double now) {
    const std::lock_guard lock(mutex_);
    if (run == 0 || table_ != nullptr || slots_.pool_bytes() != slots_.units() * slots_.extent_bytes())
        throw std::invalid_argument("adoption needs an empty store and a positive run number");
    table_ = std::make_unique<SlotTable>(table_fd, options_.capacity_bytes, options_.extent_bytes, run);
    SlotTable& table = *table_;

    Adopted out{};
    std::vector<std::pair<uint64_t, uint32_t>> by_generation;
    std::unordered_map<uint64_t, size_t> counts;
    by_generation.reserve(table.size());
    for (uint32_t number = 0; number < table.size(); ++number) {
        if (table.status(number).content == SlotStatus::unused) continue;
        by_generation.emplace_back(table[number].generation, number);
        ++counts[table[number].space];
    }
    std::sort(by_generation.begin(), by_generation.end());
    for (const auto& [id, space] : spaces_) space->blocks.reserve(counts[id]);
    events_.expect_distinct(by_generation.size());

    std::vector<std::pair<uint64_t, Block*>> by_rank;
    by_rank.reserve(by_generation.size());
    for (const auto& [generation, number] : by_generation) {
        const bool had_block = table.status(number).content == SlotStatus::block;
        if (Block* block = adopt_record(number, now)) {
            by_rank.emplace_back(table[number].rank, block);
        } else {
            out.dropped += had_block;
        }
    }
    slots_.settle();

    std::sort(by_rank.begin(), by_rank.end(), [](const auto& a, const auto& b) { return a.first < b.first; });
    to_verify_.reserve(by_rank.size());
    for (const auto& [rank, block] : by_rank) {
        Lru& lru = block->home->size.lru;
        lru.insert(*block);
        const auto queue = static_cast<Queue>(rank >> SlotTable::kQueueShift);
        if (queue == Queue::borrowed) lru.set_unneeded(*block, kAtPeer);
        if (queue == Queue::chosen) lru.choose(*block);
        to_verify_.push_back(slots_.occupant(*block));
    }
    for (const auto& size : sizes_) size->lru.record_in(&table);
    out.blocks = unverified_ = by_rank.size();

    if (directory_ != nullptr) {
        // Both allocate densely, and every entry had a record, so no later entry has ever been used.
        directory_->invalidate_inherited(table.size(), [&](uint64_t id, std::string_view key) {
            const Space* space = find(id);
            if (const Block* block = space == nullptr ? nullptr : find_live(*space, key)) table[block->record].marked = 1;
        });
        if (!keep_directory) directory_.reset();
    }
    for (const auto& [since, blocks] : fenced_) out.fences.push_back(since);
    return out;
}

// Restore a record's slot, unless nothing needs it. Returns its block if that is live, without a place in the LRU order.
Block* Store::adopt_record(uint32_t number, double now) {
    const SlotRecord& record = (*table_)[number];
    const SlotStatus status = table_->status(number);
    const uint64_t slot_bytes = (record.length + kPageBytes - 1) / kPageBytes * kPageBytes;
    Space* space = status.content == SlotStatus::block ? find(record.space) : nullptr;
    if (space != nullptr && (space->block_bytes != record.length || space->size.slots.slot_bytes != slot_bytes)) space = nullptr;
    if (space == nullptr && status.since == 0) {
        table_->remove(number);
        return nullptr;
    }

    const std::string_view key{record.key, record.key_bytes};
    const double used_at = std::isnan(record.used_at) ? now : std::min(std::max(record.used_at, 0.0), now);
    const auto block = make_block(record.space, space, key, record.length, used_at);
    block->offset = record.offset;
    block->generation = record.generation;
    block->record = number;
    SlotSize* size = space != nullptr ? &space->size.slots : slots_.open(slot_bytes);
    if (size == nullptr || (space != nullptr && space->blocks.find(key) != nullptr) ||
        !slots_.put_back(*size, record.unit, record.units, block))
        throw UnreadableTable("record " + std::to_string(number) + " of the slot table has an invalid slot or a duplicate key");
    if (status.since != 0) fence(*block, status.since);
    if (space == nullptr) {
        free_slot(*block);
        return nullptr;
    }
    block->checksum = record.checksum;
    block->uses = record.uses;
    block->verified.store(false, kRelaxed);
    block->has_checksum.store(true, std::memory_order_release);
    block->state.store(State::live, kRelaxed);
    space->blocks.insert(*block);
    space->listed.push_back(*block);
    live_bytes_ += block->length;
    events_.add(index::index_key(space->id, key), Tier::dram, space->id);
    return block.get();
}

// ---- fences

void Store::fence(Block& block, uint32_t since) {
    block.fenced = true;
    fenced_[since].push_back(&block);
}

void Store::fence_if_exiting(Block& block) {
    if (exiting_ && !block.fenced) fence(block, table_->run());
}

void Store::prepare_exit() {
    const std::lock_guard lock(mutex_);
    exiting_ = table_ != nullptr;
}

void Store::lift_fence(uint32_t since, std::vector<uint64_t> except_offsets) {
    std::sort(except_offsets.begin(), except_offsets.end());
    const std::lock_guard lock(mutex_);
    if (exiting_) return;  // the fence may now also stand for leases of this run
    const auto fenced = fenced_.extract(since);
    if (fenced.empty()) return;
    for (Block* block : fenced.mapped()) {
        if (std::binary_search(except_offsets.begin(), except_offsets.end(), block->offset)) {
            fence(*block, since);
            continue;
        }
        block->fenced = false;
        if (block->state.load(kRelaxed) != State::parked) {
            update_record(*block);
            continue;
        }
        --parked_by_fence_;
        quarantine_bytes_ -= block->length;
        free_slot(*block);
    }
}

size_t Store::fenced_slots() const {
    const std::lock_guard lock(mutex_);
    size_t count = 0;
    for (const auto& [since, blocks] : fenced_) count += blocks.size();
    return count;
}

// ---- verification

size_t Store::unverified_blocks() const {
    const std::lock_guard lock(mutex_);
    return unverified_;
}

Blocks Store::unverified(uint64_t id, const std::vector<std::string_view>& keys) const {
    Blocks out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return out;
    for (const std::string_view key : keys)
        if (const Block* block = space->blocks.find(key); block != nullptr && awaits_verification(*block))
            out.push_back(slots_.occupant(*block));
    return out;
}

std::optional<Blocks> Store::next_unverified(uint64_t bytes_wanted) {
    const std::lock_guard lock(mutex_);
    if (to_verify_.empty()) {
        to_verify_.shrink_to_fit();
        return std::nullopt;
    }
    Blocks out;
    uint64_t bytes = 0;
    for (size_t left = kUnverifiedScanned; left != 0 && bytes < bytes_wanted && !to_verify_.empty(); --left) {
        if (awaits_verification(*to_verify_.back())) {
            bytes += to_verify_.back()->length;
            out.push_back(std::move(to_verify_.back()));
        }
        to_verify_.pop_back();
    }
    return out;
}

void Store::end_verification(Block& block, bool intact) {
    const std::lock_guard lock(mutex_);
    // A block that is still live has had its slot all along, so the caller has hashed its bytes and no others.
    if (!awaits_verification(block) || slots_.occupant(block) == nullptr) return;
    if (!intact) {
        ++corrupt_;
        return unlist(block);
    }
    block.verified.store(true, kRelaxed);
    --unverified_;
    add_to_directory(block);
}

uint64_t Store::corrupt_blocks() const {
    const std::lock_guard lock(mutex_);
    return corrupt_;
}

}  // namespace p2pkv::store
