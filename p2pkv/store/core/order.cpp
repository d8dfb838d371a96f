// Queries on the eviction order, and the hints with which eviction policies change it.
#include <algorithm>
#include <stdexcept>
#include <unordered_set>

#include "../../index/core/index_key.hpp"
#include "store.hpp"

namespace p2pkv::store {

namespace {

std::string place_of(const Block& block) {
    std::string place(reinterpret_cast<const char*>(&block.space_id), sizeof block.space_id);
    return place.append(block.key());
}

// Guess where a walk of the eviction order will soon be: a prompt's blocks are usually adjacent in memory too (slab.hpp).
[[gnu::always_inline]] inline void prefetch_hotter(const Block& block) {
    constexpr uintptr_t kAhead = 12;
    const auto here = reinterpret_cast<uintptr_t>(&block);
    const uintptr_t guess = here + kAhead * (reinterpret_cast<uintptr_t>(block.order.after) - here);
    for (size_t at = 0; at < sizeof(Block); at += 64) __builtin_prefetch(reinterpret_cast<const void*>(guess + at));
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
    for (BlockRef& block : chosen_cold_) {
        if (!block->cold) continue;
        block->cold = false;  // briefly, so that a block that was chosen twice is reported once
        out.push_back(std::move(block));
    }
    for (const BlockRef& block : out) block->cold = true;
    chosen_cold_.clear();
    for (const auto& size : sizes_) {
        const auto wanted = static_cast<size_t>(share * static_cast<double>(size->lru.size()));
        // Retired blocks go first, so they keep the others that much further from eviction.
        size->lru.cool(wanted - std::min(wanted, retired_blocks(*size)), [&](Block& block) {
            prefetch_hotter(block);
            out.push_back(slots_.occupant(block));
        });
    }
    return out;
}

Store::Room Store::room(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return {0, 0, 0};
    const SizeClass& size = space->size;
    return {size.lru.size(), slots_.free_slots(size.slots), size.lru.chosen() + size.lru.unneeded_surplus()};
}

Blocks Store::next(uint64_t id, size_t most, bool queued) const {
    Blocks out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return out;
    const Lru& lru = space->size.lru;
    for (const Block* block = queued ? lru.coldest() : lru.first_not_chosen(); block != nullptr && out.size() < most;
         block = lru.hotter(*block))
        out.push_back(slots_.occupant(*block));
    return out;
}

// Collect a namespace's evictable blocks from `first` to the end of its segment. Retained and protected ones move away.
Store::Candidates Store::scan_segment(const Space& space, Block* first, Segment segment, size_t most) {
    constexpr size_t kScannedMax = 16384;  // other namespaces may fill the cold end
    Candidates found;
    Lru& lru = space.size.lru;
    std::vector<Block*> retained, passed;
    Block* block = first;
    const auto at_end = [&] {
        return block == nullptr || block->deferred || Lru::segment_of(*block) != segment || found.blocks.size() == most;
    };
    for (size_t scanned = 0; !at_end() && scanned < kScannedMax + passed.size(); ++scanned, block = lru.hotter(*block)) {
        if (block->home != &space) continue;
        if (block->retained) retained.push_back(block);
        if (!evictable(*block)) continue;
        is_protected(*block) ? passed.push_back(block) : found.blocks.push_back(slots_.occupant(*block));
    }
    found.complete = at_end();
    for (Block* each : retained) lru.spare(*each);
    for (Block* each : passed) lru.defer(*each);
    return found;
}

BlockRange Store::evictable_range(uint64_t id, size_t most) {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return {};
    Lru& lru = space->size.lru;
    std::array<Candidates, 3> segments{scan_segment(*space, lru.coldest(), Segment::other, most)};
    if (space->tentative != 0) segments[1] = scan_segment(*space, lru.first_of(Segment::tentative), Segment::tentative, most);
    if (space->returned != space->tentative)
        segments[2] = scan_segment(*space, lru.first_of(Segment::confirmed), Segment::confirmed, most);
    Blocks out = merge_victims(*space, segments, most);
    if (out.size() == most || std::ranges::all_of(segments, &Candidates::complete)) return {std::move(out)};
    std::unordered_set<const Block*> taken;
    for (const BlockRef& each : out) taken.insert(each.get());
    std::vector<Block*> passed;
    for (Block* block = space->listed.front(); block != nullptr && out.size() < most; block = space->listed.after(*block)) {
        if (!evictable(*block) || block->deferred || taken.contains(block)) continue;
        is_protected(*block) ? passed.push_back(block) : out.push_back(slots_.occupant(*block));
    }
    for (; !passed.empty(); passed.pop_back()) lru.defer(*passed.back());  // a prompt's last block first
    return {std::move(out)};
}

bool Store::touch_behind(uint64_t id, KeySpan keys, std::string_view predecessor, double now) {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    Block* hotter = space == nullptr ? nullptr : find_live(*space, predecessor);
    if (hotter == nullptr || hotter->deferred) return false;
    const bool queued = hotter->chosen || hotter->unneeded;
    if (!queued && (hotter->cold || (table_ != nullptr && table_->ranks_below(*hotter) < keys.size()))) return false;
    std::vector<Block*> blocks = find_all(id, keys);
    if (queued) std::ranges::reverse(blocks);
    for (Block* block : blocks) {
        if (block == nullptr || block == hotter) continue;
        block->used_at.store(now, std::memory_order_relaxed);
        if (queued || block->chosen || block->unneeded) {
            space->size.lru.access(*block);
        } else {
            space->size.lru.move_behind(*block, *std::exchange(hotter, block));
        }
    }
    return true;
}

uint64_t Store::lru_moves(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    return space == nullptr ? 0 : space->size.lru.moves();
}

bool Store::choose_locked(Block& block, bool ahead) {
    if (block.unneeded) return false;
    Lru& lru = block.home->size.lru;
    if (!evictable(block)) {
        lru.spare(block);
        return false;
    }
    if (lru.choose(block, ahead)) chosen_cold_.push_back(slots_.occupant(block));
    return true;
}

std::vector<uint8_t> Store::choose(uint64_t id, KeySpan keys, bool waive) {
    std::vector<uint8_t> out(keys.size());
    const std::lock_guard lock(mutex_);
    const std::vector<Block*> blocks = find_all(id, keys);
    for (size_t i = 0; i < keys.size(); ++i) {
        out[i] = blocks[i] != nullptr && choose_locked(*blocks[i]);
        if (out[i] && waive && is_protected(*blocks[i])) blocks[i]->waived = true;
    }
    return out;
}

void Store::choose_ahead(uint64_t id, KeySpan keys) {
    const std::lock_guard lock(mutex_);
    for (Block* block : find_all(id, keys)) {
        if (block != nullptr) choose_locked(*block, true);
    }
}

size_t Store::choose_next(uint64_t id, size_t most, const Keeps& keeps, std::optional<uint64_t> colder_than) {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return 0;
    space->size.has_policy = true;
    Lru& lru = space->size.lru;
    const Space* other = colder_than ? find(*colder_than) : nullptr;
    const Block* limit = other == nullptr ? nullptr : other->size.lru.first_not_chosen();
    const auto used_at = [](const Block& block) { return block.used_at.load(std::memory_order_relaxed); };
    std::vector<Block*> blocks;
    std::vector<uint64_t> keys;
    for (Block* block = lru.first_not_chosen(); block != nullptr && blocks.size() < most; block = lru.hotter(*block)) {
        if (block->deferred) break;
        if (limit != nullptr && used_at(*block) >= used_at(*limit)) break;
        prefetch_hotter(*block);
        blocks.push_back(block);
        keys.push_back(index::index_key(block->space_id, block->key()));
    }
    std::vector<uint8_t> kept = keeps(keys);
    for (size_t i = 0; i < blocks.size(); ++i) {
        kept[i] = kept[i] || is_protected(*blocks[i]);
        if (kept[i]) lru.spare(*blocks[i]);
    }
    size_t queued = 0;
    for (size_t i = 0; i < blocks.size(); ++i) queued += !kept[i] && choose_locked(*blocks[i]);
    return queued;
}

std::vector<uint8_t> Store::spare(uint64_t id, KeySpan keys, bool unneeded_too) {
    return visit_backwards(id, keys, [&](Block& block) {
        if (block.unneeded && !unneeded_too) return false;
        Lru& lru = block.home->size.lru;
        if ((block.reasons & kInPages) != 0) {
            lru.set_unneeded(block, kInPages);
        } else {
            lru.spare(block);
            queue_if_retired(block);
        }
        return true;
    });
}

void Store::add_reasons(uint64_t id, KeySpan keys, uint8_t reasons) {
    if (reasons == 0 || (reasons & ~kAllReasons) != 0) throw std::invalid_argument("the reasons are empty or unknown");
    visit_backwards(id, keys, [&](Block& block) {
        if (!block.retained) block.home->size.lru.set_unneeded(block, block.reasons | reasons);
        return true;
    });
}

void Store::remove_reasons(uint64_t id, KeySpan keys, uint8_t reasons) {
    visit_backwards(id, keys, [&](Block& block) {
        block.home->size.lru.remove_reasons(block, reasons, block.home->retired);
        return true;
    });
}

void Store::clear_reasons(uint8_t reasons) {
    const std::lock_guard lock(mutex_);
    for (const auto& size : sizes_)
        size->lru.each_unneeded([&](Block& block) { size->lru.remove_reasons(block, reasons, block.home->retired); });
}

std::vector<uint8_t> Store::reasons(uint64_t id, KeySpan keys) const {
    return visit_backwards(id, keys, [](const Block& block) { return block.reasons; });
}

std::vector<uint8_t> Store::retain(uint64_t id, const std::vector<std::string_view>& keys, bool retained) {
    return visit_backwards(id, keys, [&](Block& block) {
        SizeClass& size = block.home->size;
        if (retained && !block.retained) size.lru.spare(block);
        size.retained = size.retained + retained - block.retained;
        block.retained = retained;
        queue_if_retired(block);
        return true;
    });
}

std::vector<uint8_t> Store::spare_unevictable(uint64_t id, const std::vector<std::string_view>& keys) {
    std::vector<uint8_t> out;
    const std::lock_guard lock(mutex_);
    for (Block* block : find_all(id, keys)) {
        out.push_back(block != nullptr && !evictable(*block));
        if (block != nullptr && block->retained) block->home->size.lru.spare(*block);
    }
    return out;
}

std::vector<uint8_t> Store::reused(uint64_t id, const std::vector<std::string_view>& keys, double now) {
    return visit_backwards(id, keys, [&](Block& block) {
        if (take_direct_read(block, now)) block.home->size.lru.access(block);
        return block.uses != 0;
    });
}

std::vector<uint8_t> Store::needed(uint64_t id, const std::vector<std::string_view>& keys) const {
    return visit_backwards(id, keys, [](const Block& block) { return !block.unneeded; });
}

std::vector<uint8_t> Store::owned(uint64_t id, const std::vector<std::string_view>& keys) const {
    return visit_backwards(id, keys, [](const Block& block) {
        return !block.unneeded || (block.reasons == kInPages && !block.home->retired);
    });
}

bool Store::set_retired(uint64_t id, bool retired) {
    const std::lock_guard lock(mutex_);
    Space* space = find(id);
    if (space == nullptr || space->retired == retired) return false;
    space->retired = retired;
    if (retired) {
        retired_spaces_.push_back(space);
    } else {
        std::erase(retired_spaces_, space);
    }
    return true;
}

bool Store::is_retired(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    return space != nullptr && space->retired;
}

// Return roughly how many blocks of retired namespaces await their eviction.
size_t Store::retired_blocks(const SizeClass& size) const {
    size_t blocks = 0;
    for (const Space* space : retired_spaces_)
        if (&space->size == &size) blocks += space->listed.size();
    return std::min(blocks, size.lru.unneeded_surplus());  // retained ones are needed
}

void Store::queue_if_retired(Block& block) {
    if (block.home->retired && !block.retained) block.home->size.lru.set_unneeded(block, block.reasons);
}

uint64_t Store::evicted_needed_bytes() const {
    const std::lock_guard lock(mutex_);
    return evicted_needed_bytes_;
}

uint64_t Store::unneeded_bytes() const {
    uint64_t bytes = 0;
    const std::lock_guard lock(mutex_);
    for (const auto& size : sizes_) bytes += size->lru.unneeded() * size->slots.slot_bytes;
    return bytes;
}

}  // namespace p2pkv::store
