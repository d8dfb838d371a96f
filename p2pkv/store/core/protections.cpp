// Protection: the store evicts the prompts of waiting requests last, whatever an eviction policy knows about them.
#include <algorithm>

#include "store.hpp"

namespace p2pkv::store {

size_t Store::protect(std::span<const uint64_t> keys, double ttl_s, double now) {
    constexpr size_t kBatch = 512;  // keys per hold of the mutex
    if (!(ttl_s > 0 && now >= 0)) return 0;
    for (size_t i = 0; i < keys.size();) {
        const std::lock_guard lock(mutex_);
        expire_protections(now);
        for (const size_t end = std::min(keys.size(), i + kBatch); i < end; ++i)
            if (!protections_.add(keys[i], now + ttl_s)) return i;
    }
    return keys.size();
}

BlockRange Store::deferred_range(uint64_t id, size_t most) const {
    Blocks out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return {};
    const Lru& lru = space->size.lru;
    for (const Block* block = lru.first_deferred(); block != nullptr && out.size() < most; block = lru.hotter(*block))
        if (block->home == space && evictable(*block)) out.push_back(slots_.occupant(*block));
    return {std::move(out)};
}

void Store::expire_protections(double now) {
    protections_.expire(now, [](Block& block) {
        if (block.deferred) block.home->size.lru.spare(block);
    });
}

// Make room at the expense of protected blocks: one of this slot size if possible, or else another size's extent.
bool Store::evict_protected(SizeClass& size, double now, Moves* moves) {
    if (!options_.evict) return false;
    for (const auto& other : sizes_)  // so far, only the coldest size was tried
        if (other.get() != &size && reclaim_from(*other, size, moves)) return true;
    if (Block* block = size.lru.first_deferred(); block != nullptr && evictable(*block)) {
        evict(*block);
        return true;
    }
    for (const auto& each : sizes_)
        while (Block* block = each->lru.first_deferred()) each->lru.spare(*block);
    ignore_protections_ = true;
    const std::unique_ptr<bool, void (*)(bool*)> reset(&ignore_protections_, [](bool* flag) { *flag = false; });
    return evict_unprotected(size, now, moves);
}

}  // namespace p2pkv::store
