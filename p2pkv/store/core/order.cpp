// Queries on the eviction order, and the hints with which eviction policies change it.
#include <unordered_set>

#include "../../index/core/index_key.hpp"
#include "store.hpp"

namespace p2pkv::store {

namespace {

std::string place_of(const Block& block) {
    std::string place(reinterpret_cast<const char*>(&block.space_id), sizeof block.space_id);
    return place.append(block.key());
}

}  // namespace

Block* Store::at_place(std::string_view place) const {
    uint64_t id;
    if (place.size() < sizeof id) return nullptr;
    std::memcpy(&id, place.data(), sizeof id);
    const Space* space = find(id);
    return space == nullptr ? nullptr : find_live(*space, place.substr(sizeof id));
}

std::vector<std::string> Store::hot(uint64_t id, size_t limit, std::string_view from) const {
    constexpr size_t kLookedAtPerKey = 4;
    std::vector<std::string> out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    const Block* block = space == nullptr ? nullptr : space->size.lru.hottest();
    if (!from.empty()) {
        const Block* seen = at_place(from);
        if (space == nullptr || seen == nullptr || &seen->home->size != &space->size) return out;
        block = space->size.lru.colder(*seen);
    }
    const Block* last = nullptr;
    for (size_t left = kLookedAtPerKey * limit; block != nullptr && left != 0 && out.size() < limit; --left) {
        if (block->home == space) out.emplace_back(block->key());
        last = block;
        block = space->size.lru.colder(*block);
    }
    if (block == nullptr) {
        out.emplace_back();
    } else {
        out.push_back(last == nullptr ? std::string(from) : place_of(*last));
    }
    return out;
}

Blocks Store::cool(double share) {
    Blocks out;
    const std::lock_guard lock(mutex_);
    std::unordered_set<const Block*> reported;
    for (BlockRef& block : chosen_cold_)
        if (block->cold && reported.insert(block.get()).second) out.push_back(std::move(block));
    chosen_cold_.clear();
    for (const auto& size : sizes_)
        size->lru.cool(static_cast<size_t>(share * static_cast<double>(size->lru.size())),
                       [&](Block& block) { out.push_back(slots_.occupant(block)); });
    return out;
}

Store::Room Store::room(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return {0, 0, 0};
    const SizeClass& size = space->size;
    return {size.lru.size(), slots_.free_slots(size.slots), size.lru.chosen() + size.lru.borrowed_surplus()};
}

Store::Next Store::next(uint64_t id, size_t most, bool queued) const {
    Next out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return out;
    const Lru& lru = space->size.lru;
    for (const Block* block = queued ? lru.coldest() : lru.first_not_chosen(); block != nullptr && out.keys.size() < most;
         block = lru.hotter(*block)) {
        out.keys.push_back(index::index_key(block->space_id, block->key()));
        out.places.push_back(place_of(*block));
    }
    return out;
}

std::vector<uint8_t> Store::choose(const std::vector<std::string_view>& places) {
    std::vector<uint8_t> out(places.size());
    const std::lock_guard lock(mutex_);
    for (size_t i = 0; i < places.size(); ++i) {
        Block* block = at_place(places[i]);
        if (block == nullptr || block->borrowed) continue;
        Lru& lru = block->home->size.lru;
        if (!evictable(*block)) {
            lru.spare(*block);
            continue;
        }
        if (lru.choose(*block)) chosen_cold_.push_back(slots_.occupant(*block));
        out[i] = 1;
    }
    return out;
}

std::vector<uint8_t> Store::spare(const std::vector<std::string_view>& places) {
    std::vector<uint8_t> out(places.size());
    const std::lock_guard lock(mutex_);
    for (size_t i = places.size(); i-- != 0;) {
        Block* block = at_place(places[i]);
        if (block == nullptr) continue;
        block->home->size.lru.spare(*block);
        out[i] = 1;
    }
    return out;
}

void Store::borrow(uint64_t id, const std::vector<std::string_view>& keys) {
    const std::lock_guard lock(mutex_);
    Space* space = find(id);
    if (space == nullptr) return;
    for (auto key = keys.rbegin(); key != keys.rend(); ++key)
        if (Block* block = find_live(*space, *key); block != nullptr && !block->retained) space->size.lru.borrow(*block);
}

std::vector<uint8_t> Store::retain(uint64_t id, const std::vector<std::string_view>& keys, bool retained) {
    std::vector<uint8_t> out(keys.size());
    const std::lock_guard lock(mutex_);
    Space* space = find(id);
    for (size_t i = space == nullptr ? 0 : keys.size(); i-- != 0;) {
        Block* block = find_live(*space, keys[i]);
        if (block == nullptr) continue;
        if (retained && !block->retained) space->size.lru.spare(*block);
        space->size.retained = space->size.retained + retained - block->retained;
        block->retained = retained;
        out[i] = 1;
    }
    return out;
}

std::vector<uint8_t> Store::spare_unevictable(uint64_t id, const std::vector<std::string_view>& keys) {
    std::vector<uint8_t> out(keys.size());
    const std::lock_guard lock(mutex_);
    if (const Space* space = find(id))
        for (size_t i = 0; i < keys.size(); ++i) {
            Block* block = find_live(*space, keys[i]);
            out[i] = block != nullptr && !evictable(*block);
            if (block != nullptr && block->retained) space->size.lru.spare(*block);
        }
    return out;
}

std::vector<uint8_t> Store::reused(uint64_t id, const std::vector<std::string_view>& keys, double now) {
    std::vector<uint8_t> out(keys.size());
    const std::lock_guard lock(mutex_);
    Space* space = find(id);
    for (size_t i = space == nullptr ? 0 : keys.size(); i-- != 0;) {
        Block* block = find_live(*space, keys[i]);
        if (block == nullptr) continue;
        if (take_direct_read(*block, now)) space->size.lru.access(*block);
        out[i] = block->uses != 0;
    }
    return out;
}

std::vector<uint8_t> Store::owned(uint64_t id, const std::vector<std::string_view>& keys) const {
    std::vector<uint8_t> out(keys.size());
    const std::lock_guard lock(mutex_);
    if (const Space* space = find(id))
        for (size_t i = 0; i < keys.size(); ++i) {
            const Block* block = find_live(*space, keys[i]);
            out[i] = block != nullptr && !block->borrowed;
        }
    return out;
}

void Store::keep_borrowed() {
    const std::lock_guard lock(mutex_);
    for (const auto& size : sizes_) size->lru.keep_borrowed();
}

uint64_t Store::borrowed_bytes() const {
    uint64_t bytes = 0;
    const std::lock_guard lock(mutex_);
    for (const auto& size : sizes_) bytes += size->lru.borrowed() * size->slots.slot_bytes;
    return bytes;
}

}  // namespace p2pkv::store
