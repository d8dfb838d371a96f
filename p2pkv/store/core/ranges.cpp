// The store's operations on ranges of blocks.
#include <algorithm>

#include "store.hpp"

namespace p2pkv::store {

namespace {

// The blocks per hold of the mutex, which I/O threads also need. Their metadata is prefetched together.
constexpr size_t kBatch = 64;

// One round of moves makes room, unless a copy fails or another thread takes the vacated slots.
constexpr int kMoveRoundsMax = 4;

template <class T>
std::span<T> batch_at(std::span<T> all, size_t first) {
    return all.subspan(first, std::min(kBatch, all.size() - first));
}

}  // namespace

void Store::prefetch_removal(const Block& block) const {
    block.home->blocks.prefetch(block.key());
    if (directory_ != nullptr) directory_->prefetch(block.entry, block.space_id, block.key());
    if (table_ == nullptr) return;
    const auto* record = reinterpret_cast<const char*>(&(*table_)[block.record]);
    for (size_t at = 0; at < sizeof(SlotRecord); at += 64) __builtin_prefetch(record + at);
}

ReservedRange Store::reserve_range(uint64_t id, KeySpan keys, double now, const Mover& mover) {
    ReservedRange out{{Blocks(keys.size())}, std::vector<Reserved>(keys.size())};
    int rounds = 0;
    uint64_t moved_bytes = 0;
    try {
        for (size_t i = 0; i < keys.size();) {
            Moves moves;
            moves.copied_bytes = moved_bytes;
            moves.is_over_budget = moved_bytes >= options_.extent_bytes;  // the copies may block an event loop
            std::unique_lock lock(mutex_);
            Space* space = find(id);
            const KeySpan batch = batch_at(keys, i);
            find_all(id, batch);  // only loads the buckets, because each reservation may change them
            for (const std::string_view key : batch) {
                Moves* allowed = mover && rounds < kMoveRoundsMax ? &moves : nullptr;
                out.results[i] = reserve_locked(space, key, now, &out.slots.blocks[i], allowed);
                if (!moves.empty()) break;
                rounds = 0;
                ++i;
            }
            lock.unlock();
            if (moves.empty()) continue;
            ++rounds;
            for (const Move& move : moves) moved_bytes += move.from->length;
            mover(moves);
        }
        const bool has_reserved = std::ranges::find(out.results, Reserved::ok) != out.results.end();
        if (mover && has_reserved) {
            Moves moves;
            moves.copied_bytes = moved_bytes;
            std::unique_lock lock(mutex_);
            vacate_ahead(now, moves);
            lock.unlock();
            if (!moves.empty()) mover(moves);
        }
    } catch (...) {
        abort_range(out.slots.blocks);
        throw;
    }
    return out;
}

std::vector<Ended> Store::commit_range(std::span<const BlockRef> slots, const Digest* checksums, double now) {
    std::vector<Ended> out(slots.size(), Ended::dropped);
    for (size_t i = 0; i < slots.size();) {
        const auto batch = batch_at(slots, i);
        const std::lock_guard lock(mutex_);
        for (const BlockRef& block : batch)
            if (block != nullptr && directory_ != nullptr) directory_->prefetch(block->entry, block->space_id, block->key());
        for (const size_t end = i + batch.size(); i < end; ++i)
            if (slots[i] != nullptr) out[i] = commit_locked(*slots[i], checksums[i], now);
    }
    return out;
}

size_t Store::abort_range(std::span<const BlockRef> slots) {
    size_t count = 0;
    for (const BlockRef& block : slots) count += block != nullptr && block->state == State::writing && abort(*block) != Ended::over;
    return count;
}

size_t Store::park_range(std::span<const BlockRef> slots, uint64_t token) {
    size_t count = 0;
    for (const BlockRef& block : slots) count += block != nullptr && park(*block, token) != Ended::over;
    return count;
}

BlockRange Store::lookup_range(uint64_t id, KeySpan keys) const {
    Blocks out;
    out.reserve(keys.size());
    const std::lock_guard lock(mutex_);
    for (const Block* block : find_all(id, keys)) out.push_back(block == nullptr ? nullptr : slots_.occupant(*block));
    return {std::move(out)};
}

std::vector<uint8_t> Store::erase_range(uint64_t id, KeySpan keys) {
    std::vector<uint8_t> out;
    while (out.size() < keys.size()) {
        const KeySpan batch = batch_at(keys, out.size());
        const std::lock_guard lock(mutex_);
        const Space* space = find(id);
        for (const Block* block : find_all(id, batch))
            if (block != nullptr) prefetch_removal(*block);
        for (const std::string_view key : batch) {  // a key may occur twice, so each is looked up again
            Block* block = space == nullptr ? nullptr : find_live(*space, key);
            out.push_back(block != nullptr);
            if (block != nullptr) unlist(*block);
        }
    }
    return out;
}

}  // namespace p2pkv::store
