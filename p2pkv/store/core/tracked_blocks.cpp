#include "tracked_blocks.hpp"

#include <algorithm>
#include <stdexcept>

#include "../../index/core/index_key.hpp"
#include "leaf_policy.hpp"

namespace p2pkv::store {

TrackedBlocks::Entry* TrackedBlocks::find(uint64_t key) const {
    Entry* const* found = shards_[shard_of(key)].find(key);
    return found == nullptr ? nullptr : *found;
}

// Call `visit` with each key's position and its entry or null. `visit` may change the table.
template <class Visit>
void TrackedBlocks::each(IndexKeys keys, Visit&& visit) const {
    constexpr size_t kAhead = 16;
    for (size_t i = 0; i < keys.size(); ++i) {
        if (const size_t far = i + 2 * kAhead; far < keys.size()) shards_[shard_of(keys[far])].prefetch(keys[far]);
        if (const Entry* soon = i + kAhead < keys.size() ? find(keys[i + kAhead]) : nullptr) __builtin_prefetch(&soon->kept);
        visit(i, find(keys[i]));
    }
}

TrackedBlocks::Entry& TrackedBlocks::keep(Entry* entry, uint64_t key, uint64_t space, std::string_view hash) {
    if (entry == nullptr) {
        if (unused_.empty()) unused_.push_back(&entries_.emplace_back());
        shards_[shard_of(key)].insert(key, entry = unused_.back());
        unused_.pop_back();
    }
    kept_ += !std::exchange(entry->kept, true);
    entry->space = space;
    std::construct_at(&entry->hash, hash);
    return *entry;
}

void TrackedBlocks::stop_awaiting(Entry& entry) {
    if (entry.arrival == nullptr) return;
    --awaited_;
    rejected_ -= std::exchange(entry.rejected, false);
    release(*std::exchange(entry.arrival, nullptr));
}

void TrackedBlocks::release(Arrival& arrival) {
    if (--arrival.awaited != 0) return;
    if (latest_ == &arrival) latest_ = nullptr;
    arrivals_.erase(arrival.self);
}

void TrackedBlocks::erase_if_unused(uint64_t key, Entry& entry) {
    if (entry.kept || entry.listed || entry.arrival != nullptr) return;
    shards_[shard_of(key)].erase(key);
    unused_.push_back(&entry);
}

size_t TrackedBlocks::track(uint64_t space, KeySpan hashes, IndexKeys keys, double until) {
    if (hashes.size() != keys.size()) throw std::invalid_argument("each block needs a hash and an index key");
    const std::vector<uint8_t> stored = store_.spare(space, hashes, true);
    const auto first = std::ranges::find(stored, 0) - stored.begin();
    // The count starts at 1, so that the arrival outlives the loop.
    arrivals_.push_back({space, until, {keys.begin() + first, keys.end()}, std::vector<Hash>(hashes.begin() + first, hashes.end()), 1, {}});
    Arrival& arrival = arrivals_.back();
    arrival.self = std::prev(arrivals_.end());
    latest_ = &arrival;
    each(keys, [&](size_t i, Entry* found) {
        Entry& entry = keep(found, keys[i], space, hashes[i]);
        if (stored[i]) return;
        stop_awaiting(entry);
        entry.arrival = &arrival;
        ++arrival.awaited;
        ++awaited_;
    });
    release(arrival);
    return static_cast<size_t>(std::ranges::count(stored, 0));
}

void TrackedBlocks::recall(IndexKeys keys) {
    std::vector<std::string_view> hashes;
    uint64_t space = 0;
    each(keys, [&](size_t, Entry* entry) {
        if (entry == nullptr) return;
        kept_ += !std::exchange(entry->kept, true);
        rejected_ -= std::exchange(entry->rejected, false);
        space = entry->space;
        hashes.push_back(entry->hash.view());
    });
    if (!hashes.empty()) store_.spare(space, hashes, false);
}

void TrackedBlocks::forget(IndexKeys keys) {
    each(keys, [&](size_t i, Entry* entry) {
        if (entry == nullptr) return;
        kept_ -= std::exchange(entry->kept, false);
        stop_awaiting(*entry);
        erase_if_unused(keys[i], *entry);
    });
}

size_t TrackedBlocks::forget_retired(LeafPolicy& policy, size_t most, double now) {
    const auto is_retired = [&](uint64_t key) {
        const Entry* entry = find(key);
        return entry != nullptr && (store_.is_retired(entry->space) || store_.block_bytes(entry->space) == 0);
    };
    const std::vector<uint64_t> released = policy.release_if(is_retired, most, now);
    forget(released);
    return released.size();
}

void TrackedBlocks::on_stored(IndexKeys keys) {
    if (awaited_ == 0) return;
    std::vector<Arrival*> with_rejected;
    each(keys, [&](size_t i, Entry* entry) {
        if (entry == nullptr) return;
        if (entry->rejected && std::find(with_rejected.rbegin(), with_rejected.rend(), entry->arrival) == with_rejected.rend())
            ++with_rejected.emplace_back(entry->arrival)->awaited;  // released below
        stop_awaiting(*entry);
        erase_if_unused(keys[i], *entry);
    });
    for (Arrival* arrival : with_rejected) {
        queue_again(*arrival);
        release(*arrival);
    }
}

// Blocks arrive from the head and must leave from the tail, so the earlier ones are queued again.
void TrackedBlocks::queue_again(const Arrival& arrival) {
    std::vector<std::string_view> unwanted;
    each(arrival.keys, [&](size_t i, const Entry* entry) {
        if (entry == nullptr || !entry->kept) unwanted.push_back(arrival.hashes[i].view());
    });
    store_.spare(arrival.space, unwanted, true);
    std::ranges::reverse(unwanted);
    store_.choose(arrival.space, unwanted, knows_protection_);
}

void TrackedBlocks::expire(double now) {
    while (!arrivals_.empty() && arrivals_.front().until < now) {
        Arrival& arrival = arrivals_.front();
        ++arrival.awaited;  // released below
        each(arrival.keys, [&](size_t i, Entry* entry) {
            if (entry == nullptr || entry->arrival != &arrival) return;
            stop_awaiting(*entry);
            erase_if_unused(arrival.keys[i], *entry);
        });
        release(arrival);
    }
}

size_t TrackedBlocks::queue_untracked(uint64_t space, size_t count, std::optional<uint64_t> colder_than) {
    return store_.choose_next(space, count, [&](IndexKeys keys) { return keeps(keys); }, colder_than);
}

size_t TrackedBlocks::queue_victims(IndexKeys victims, double now) {
    // A policy has a block twice if one lookup began in the middle of its prompt.
    std::vector<std::pair<uint64_t, Entry*>> taken;
    taken.reserve(victims.size());
    each(victims, [&](size_t i, Entry* entry) {
        if (entry != nullptr && std::exchange(entry->kept, false)) taken.emplace_back(victims[i], entry);
    });
    kept_ -= taken.size();
    size_t slots = 0, added = 0;
    for (auto at = taken.begin(); at != taken.end();) {
        const uint64_t space = at->second->space;
        std::vector<std::string_view> run;
        for (auto next = at; next != taken.end() && next->second->space == space; ++next) run.push_back(next->second->hash.view());
        // Apply earlier direct reads now. Otherwise they spare a prompt's tail, and its head is evicted instead.
        store_.reused(space, run, now);
        Victims& listed = victims_.emplace_back(Victims{space, {}});
        ++added;
        for (const bool queued : store_.choose(space, run, knows_protection_)) {
            const auto [key, entry] = *at++;
            const bool rejected = !queued && entry->arrival != nullptr && !std::exchange(entry->rejected, true);
            rejected_ += rejected;
            slots += queued || rejected;
            if (!std::exchange(entry->listed, true)) listed.blocks.emplace_back(key, entry);
        }
    }
    // Checking two lists for each new one keeps the entries of evicted blocks in proportion to the queue.
    for (size_t left = std::min(2 * added, victims_.size() - added); left != 0; --left) sweep_victims();
    return slots;
}

// Drop the blocks that are no longer queued from the oldest list of victims.
void TrackedBlocks::sweep_victims() {
    const Victims oldest = std::move(victims_.front());
    victims_.pop_front();
    std::vector<std::string_view> hashes;
    for (const auto& [key, entry] : oldest.blocks) hashes.push_back(entry->hash.view());
    const std::vector<uint8_t> needed = store_.needed(oldest.space, hashes);
    Victims left{oldest.space, {}};
    for (size_t i = 0; i < needed.size(); ++i) {
        const auto [key, entry] = oldest.blocks[i];
        entry->listed = !entry->kept && (needed[i] || entry->rejected);
        if (entry->listed) left.blocks.emplace_back(key, entry);
        erase_if_unused(key, *entry);
    }
    if (!left.blocks.empty()) victims_.push_back(std::move(left));
}

bool TrackedBlocks::is_queued(uint64_t key) const {
    const Entry* entry = find(key);
    if (entry == nullptr || entry->kept) return false;
    // The missing blocks of earlier prompts may never come, and would hide the real victims.
    return entry->rejected ? entry->arrival == latest_ : store_.needed(entry->space, {entry->hash.view()})[0] != 0;
}

std::vector<uint8_t> TrackedBlocks::keeps(IndexKeys keys) const {
    std::vector<uint8_t> out(keys.size());
    each(keys, [&](size_t i, const Entry* entry) { out[i] = entry != nullptr && entry->kept; });
    return out;
}

bool TrackedBlocks::is_rejected(uint64_t key) const {
    const Entry* entry = find(key);
    return entry != nullptr && entry->rejected;
}

std::vector<std::string_view> TrackedBlocks::hashes(IndexKeys keys, uint64_t* space) const {
    std::vector<std::string_view> out;
    each(keys, [&](size_t, const Entry* entry) {
        if (entry == nullptr) return;
        if (out.empty()) *space = entry->space;
        if (entry->space == *space) out.push_back(entry->hash.view());
    });
    if (out.size() != keys.size()) out.clear();
    return out;
}

void TrackedBlocks::begin_restore(LeafPolicy& policy, const std::vector<uint64_t>& spaces, double now) {
    std::vector<uint64_t> keys;
    restored_.clear();
    for (const uint64_t space : spaces)
        for (BlockRef& block : store_.next(space, SIZE_MAX, false)) {
            keys.push_back(index::index_key(block->space_id, block->key()));
            restored_.push_back(std::move(block));
        }
    const std::vector<uint8_t> cached = policy.reconcile(keys, now);
    for (size_t i = 0; i < keys.size(); ++i)
        if (!cached[i]) restored_[i].reset();
}

bool TrackedBlocks::restore(size_t count) {
    for (; count != 0 && !restored_.empty(); --count, restored_.pop_back())
        if (const Block* block = restored_.back().get()) {
            const uint64_t key = index::index_key(block->space_id, block->key());
            keep(find(key), key, block->space_id, block->key());
        }
    if (restored_.empty()) restored_.shrink_to_fit();
    return !restored_.empty();
}

}  // namespace p2pkv::store
