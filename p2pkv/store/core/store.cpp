#include "store.hpp"

#include <algorithm>
#include <stdexcept>
#include <unordered_set>
#include <utility>

#include "../../index/core/index_key.hpp"

namespace p2pkv::store {

namespace {

constexpr auto kRelaxed = std::memory_order_relaxed;

// Return the new count. The mutex orders all writers, so this needs no atomic read-modify-write.
uint32_t add_pins(Block& block, int change) {
    const uint32_t pins = block.pins.load(kRelaxed) + static_cast<uint32_t>(change);
    block.pins.store(pins, kRelaxed);
    return pins;
}

}  // namespace

Store::Store(const Options& options)
    : options_(options),
      seed_(options.lease_seed ? mix64(*options.lease_seed) : random64()),
      ids_(options.lease_seed),
      slots_(options.capacity_bytes, options.extent_bytes),
      leases_(options.leases) {}

Store::~Store() = default;

// ---- namespaces

void Store::publish(int table_fd, int marks_fd, uint64_t entries) {
    auto directory = std::make_unique<Directory>(table_fd, marks_fd, options_.capacity_bytes, entries,
                                                 options_.lease_seed ? mix64(*options_.lease_seed + 1) : random64());
    const std::lock_guard lock(mutex_);
    directory_ = std::move(directory);
}

bool Store::open(uint64_t space, uint64_t block_bytes, uint64_t slot_bytes) {
    if (block_bytes == 0 || block_bytes > UINT32_MAX || block_bytes > slot_bytes)
        throw std::invalid_argument("block_bytes must be between 1 and the slot size, and below 4 GiB");
    const std::lock_guard lock(mutex_);
    if (spaces_.count(space) != 0) return true;
    SlotSize* slots = slots_.open(slot_bytes);
    if (slots == nullptr) return false;
    auto size = std::find_if(sizes_.begin(), sizes_.end(), [&](const auto& each) { return &each->slots == slots; });
    if (size == sizes_.end()) size = sizes_.insert(size, std::make_unique<SizeClass>(*slots, options_.evict));
    (*size)->lru.record_in(table_.get());
    ++(*size)->namespaces;
    spaces_[space] = std::make_unique<Space>(space, static_cast<uint32_t>(block_bytes), **size, seed_);
    return true;
}

size_t Store::drop(uint64_t id) {
    const std::lock_guard lock(mutex_);
    const auto found = spaces_.find(id);
    if (found == spaces_.end()) return 0;
    Space& space = *found->second;
    const size_t count = space.listed.size();
    while (Block* block = space.listed.front()) unlist(*block);
    space.blocks.each([](Block& block) { block.home = nullptr; });  // only reservations remain
    SizeClass& size = space.size;
    std::erase(retired_spaces_, &space);
    spaces_.erase(found);
    if (--size.namespaces != 0) return count;
    slots_.release(size.slots);
    std::erase_if(sizes_, [&](const auto& each) { return each.get() == &size; });
    return count;
}

uint64_t Store::block_bytes(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    return space == nullptr ? 0 : space->block_bytes;
}

Space* Store::find(uint64_t id) const {
    const auto found = spaces_.find(id);
    return found == spaces_.end() ? nullptr : found->second.get();
}

Block* Store::find_live(const Space& space, std::string_view key) const {
    Block* block = space.blocks.find(key);
    return block != nullptr && block->state.load(kRelaxed) == State::live ? block : nullptr;
}

std::vector<Block*> Store::find_all(uint64_t id, KeySpan keys) const {
    std::vector<Block*> blocks(keys.size());
    if (const Space* space = find(id)) space->blocks.find_all(keys, blocks.data());
    for (Block*& block : blocks)
        if (block != nullptr && block->state.load(kRelaxed) != State::live) block = nullptr;
    return blocks;
}

// ---- writing

Reserved Store::reserve(uint64_t id, std::string_view key, double now, BlockRef* out, Moves* moves) {
    const std::lock_guard lock(mutex_);
    return reserve_locked(find(id), key, now, out, moves);
}

Reserved Store::reserve_locked(Space* space, std::string_view key, double now, BlockRef* out, Moves* moves) {
    if (space == nullptr || key.size() < kKeyBytesMin || key.size() > kKeyBytesMax) return Reserved::invalid;
    if (Block* present = space->blocks.find(key)) {
        if (present->state.load(kRelaxed) != State::live) return Reserved::busy;
        use(*present, now);
        return Reserved::exists;
    }
    SizeClass& size = space->size;
    auto block = make_block(space->id, space, key, space->block_bytes, now);
    while (!take_slot(size, block)) {
        if (!make_room(size, now, moves)) {
            ++counters_.no_space;
            return Reserved::no_space;
        }
        if (moves != nullptr && !moves->empty()) return Reserved::no_space;
    }
    space->blocks.insert(*block);
    ++writing_;
    *out = std::move(block);
    return Reserved::ok;
}

bool Store::take_slot(SizeClass& size, const BlockRef& block) {
    if (!slots_.take(size.slots, block)) return false;
    if (table_ != nullptr) table_->add(*block, slots_.extent_of(*block));
    return true;
}

bool Store::commit(const BlockRef& block, const Digest& checksum, double now) {
    return commit(*block, checksum, now) == Ended::done;
}

Ended Store::commit(Block& block, const Digest& checksum, double now) {
    const std::lock_guard lock(mutex_);
    return commit_locked(block, checksum, now);
}

Ended Store::commit_locked(Block& block, const Digest& checksum, double now) {
    const Ended ended = end_writing(block);
    if (ended == Ended::dropped) free_slot(block);
    if (ended != Ended::done) return ended;
    list(block, checksum, now);
    ++counters_.commits;
    const uint64_t key = index::index_key(block.space_id, block.key());
    events_.add(key, Tier::dram, block.space_id);
    if (returned_share_.enabled())
        returned_share_.on_stored(key, block.home->size.slots.slot_bytes, returned_bytes(), oldest_returned_at());
    return Ended::done;
}

bool Store::commit_move(Block& from, Block& to) {
    const std::lock_guard lock(mutex_);
    if (to.home != nullptr || end_writing(to) == Ended::over) return false;
    if (from.state.load(kRelaxed) != State::live) {  // its slot may have been reused during the copy
        free_slot(to);
        return false;
    }
    to.home = from.home;
    to.retained = from.retained;
    to.uses = from.uses;
    to.returned = from.returned;
    to.tentative = from.tentative;
    if (!from.verified.load(kRelaxed)) {
        to.verified.store(false, kRelaxed);
        to_verify_.push_back(slots_.occupant(to));
        ++unverified_;
    }
    to.used_at.store(from.used_at.load(kRelaxed), kRelaxed);
    from.home->size.lru.insert_copy(from, to);
    if (to.cold) chosen_cold_.push_back(slots_.occupant(to));  // a demotion that reads the old slot will fail
    if (table_ != nullptr) (*table_)[to.record].marked = (*table_)[from.record].marked;
    const bool was_read = from.entry != Directory::kNoEntry && directory_->take_mark(from.entry);
    unlist_quietly(from);
    to.home->blocks.insert(to);
    make_visible(to, from.checksum);
    if (was_read && to.entry != Directory::kNoEntry) directory_->set_mark(to.entry);
    return true;
}

// Make a written block visible, as the most recently used.
void Store::list(Block& block, const Digest& checksum, double used_at) {
    block.used_at.store(used_at, kRelaxed);
    block.home->size.lru.insert(block);
    make_visible(block, checksum);
}

void Store::make_visible(Block& block, const Digest& checksum) {
    Space& space = *block.home;
    block.checksum = checksum;
    block.has_checksum.store(true, std::memory_order_release);
    block.set_live();
    space.listed.push_back(block);
    space.size.retained += block.retained;
    space.returned += block.returned;
    space.tentative += block.tentative;
    update_record(block);
    add_to_directory(block);
    live_bytes_ += block.length;
    queue_if_retired(block);
}

void Store::add_to_directory(Block& block) {
    if (directory_ == nullptr || !block.verified.load(kRelaxed)) return;
    block.entry = directory_->add(block.space_id, block.key(), block.offset, block.length, block.checksum);
}

void Store::abort(const BlockRef& block) { abort(*block); }

Ended Store::abort(Block& block) {
    const std::lock_guard lock(mutex_);
    const Ended ended = end_writing(block);
    if (ended == Ended::over) return ended;
    if (ended == Ended::done) block.home->blocks.erase(block);
    ++counters_.aborts;
    fence_if_exiting(block);
    free_slot(block);
    return ended;
}

Ended Store::park(Block& block, uint64_t token) {
    const std::lock_guard lock(mutex_);
    const Ended ended = end_writing(block);
    if (ended == Ended::over) return ended;
    if (ended == Ended::done) block.home->blocks.erase(block);
    block.home = nullptr;
    block.state.store(State::parked, kRelaxed);
    parked_[token].push_back(&block);
    quarantine_bytes_ += block.length;
    ++counters_.quarantines;
    return ended;
}

size_t Store::clear(uint64_t token) {
    const std::lock_guard lock(mutex_);
    const auto parked = parked_.extract(token);
    if (parked.empty()) return 0;
    for (Block* block : parked.mapped()) {
        quarantine_bytes_ -= block->length;
        fence_if_exiting(*block);
        free_slot(*block);
    }
    return parked.mapped().size();
}

// Account for the end of a reservation. The block stays in its namespace's table, unless the namespace was dropped.
Ended Store::end_writing(Block& block) {
    if (block.state.load(kRelaxed) != State::writing || slots_.occupant(block) == nullptr) return Ended::over;
    --writing_;
    return block.home == nullptr ? Ended::dropped : Ended::done;
}

// ---- reading

Pinned Store::pin(uint64_t id, const std::vector<std::string_view>& keys, double ttl_s, double now, uint64_t holder) {
    const PinnedBlocks got = pin_blocks(id, keys, ttl_s, now, holder);
    Pinned out{got.lease, got.ttl_s, got.expires_at, got.considered, std::vector<Place>(keys.size())};
    // No lock is needed: these fields of a pinned block are constant.
    for (size_t i = 0; i < keys.size(); ++i)
        if (const Block* block = got.blocks[i].get())
            out.places[i] = {true, block->offset, block->length, block->generation, block->checksum};
    return out;
}

PinnedBlocks Store::pin_blocks(uint64_t id, const std::vector<std::string_view>& keys, double ttl_s, double now,
                               uint64_t holder, bool verified_only) {
    PinnedBlocks out{0, 0, now, keys.size(), Blocks(keys.size())};
    const auto lock = lock_with_lease_id();
    const Space* space = find(id);
    if (space == nullptr) return out;
    uint64_t hits = 0;
    const std::vector<Block*> found = find_all(id, keys);
    for (size_t i = 0; i < keys.size(); ++i) {
        const Block* block = found[i];
        if (block != nullptr && (!verified_only || block->verified.load(kRelaxed))) {
            out.blocks[i] = slots_.occupant(*block);
            if (table_ != nullptr) __builtin_prefetch(&(*table_)[block->record]);
            ++hits;
        }
    }
    if (hits * space->block_bytes > leases_.room(holder) ||
        hits * space->block_bytes + pinned_bytes_ > options_.pinned_bytes_max) {
        expire_locked(now);
        out.considered = pinnable_count(out.blocks, space->block_bytes, holder);
        for (size_t i = out.considered; i < keys.size(); ++i) {
            hits -= out.blocks[i] != nullptr;
            out.blocks[i].reset();
        }
    }
    if (hits == 0) return out;

    Blocks held;
    held.reserve(hits);
    for (const BlockRef& block : out.blocks)
        if (block != nullptr) held.push_back(block);
    for (auto block = held.rbegin(); block != held.rend(); ++block) {
        if (add_pins(**block, 1) == 1) {
            pinned_bytes_ += (*block)->length;
            update_record(**block);
        }
        use(**block, now);
    }
    const Lease& lease = grant(holder, std::make_shared<Blocks>(std::move(held)), hits * space->block_bytes, ttl_s, now);
    out.lease = lease.id;
    out.ttl_s = lease.expires_at - now;
    out.expires_at = lease.expires_at;
    return out;
}

uint64_t Store::share(uint64_t id, double ttl_s, double now, uint64_t holder) {
    const auto lock = lock_with_lease_id();
    const Lease* lease = leases_.find(id);
    if (lease == nullptr || now >= lease->expires_at || lease->length > leases_.room(holder)) return 0;
    return grant(holder, lease->blocks, lease->length, ttl_s, now).id;
}

bool Store::release(uint64_t id, double now, uint64_t holder) {
    const std::lock_guard lock(mutex_);
    const Lease* lease = leases_.find(id);
    return lease != nullptr && lease->holder == holder && release_locked(lease, now);
}

bool Store::release_any(uint64_t id, double now) {
    const std::lock_guard lock(mutex_);
    const Lease* lease = leases_.find(id);
    return lease != nullptr && release_locked(lease, now);
}

size_t Store::expire(double now) {
    const std::lock_guard lock(mutex_);
    expire_protections(now);
    return expire_locked(now);
}

BlockRef Store::lookup(uint64_t id, std::string_view key) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    const Block* block = space == nullptr ? nullptr : find_live(*space, key);
    return block == nullptr ? nullptr : slots_.occupant(*block);
}

std::vector<uint8_t> Store::present(uint64_t id, const std::vector<std::string_view>& keys) const {
    return visit_backwards(id, keys, [](const Block&) { return true; });
}

size_t Store::touch(uint64_t id, const std::vector<std::string_view>& keys, double now) {
    const std::vector<uint8_t> stored = visit_backwards(id, keys, [&](Block& block) {
        block.used_at.store(now, kRelaxed);  // a touch affects the LRU order but does not count as a read
        block.home->size.lru.access(block);
        return true;
    });
    return static_cast<size_t>(std::ranges::count(stored, 1));
}

bool Store::erase(uint64_t id, std::string_view key) {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    Block* block = space == nullptr ? nullptr : find_live(*space, key);
    if (block == nullptr) return false;
    unlist(*block);
    return true;
}

size_t Store::count(uint64_t id) const {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    return space == nullptr ? 0 : space->listed.size();
}

std::vector<std::string> Store::keys(uint64_t id, size_t limit) const {
    std::vector<std::string> out;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return out;
    for (const Block* block = space->listed.front(); block != nullptr && out.size() < limit;
         block = space->listed.after(*block))
        out.emplace_back(block->key());
    return out;
}

BlockRange Store::page_after(uint64_t id, const BlockRange& previous, size_t limit) const {
    BlockRange page;
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return page;
    const Block* block = space->listed.front();
    for (size_t i = previous.blocks.size(); i-- != 0;) {
        const Block* seen = previous.blocks[i].get();
        if (seen == nullptr || find_live(*space, seen->key()) != seen) continue;
        block = space->listed.after(*seen);
        break;
    }
    for (; block != nullptr && page.blocks.size() < limit; block = space->listed.after(*block))
        page.blocks.push_back(slots_.occupant(*block));
    return page;
}

std::string Store::count_marks(uint64_t id, std::string_view from, size_t most, double now) {
    const std::lock_guard lock(mutex_);
    const Space* space = find(id);
    if (space == nullptr) return {};
    Block* block = from.empty() ? space->listed.back() : find_live(*space, from);
    for (; block != nullptr && most != 0; --most, block = List<&Block::listed>::before(*block))
        if (take_direct_read(*block, now)) space->size.lru.access(*block);
    return block == nullptr ? std::string() : std::string(block->key());
}

// ---- the ownership log

Events Store::take_events() {
    const std::lock_guard lock(mutex_);
    return events_.take();
}

std::vector<uint64_t> Store::index_keys() const {
    std::vector<uint64_t> out;
    const std::lock_guard lock(mutex_);
    for (const auto& [id, space] : spaces_)
        for (const Block* block = space->listed.front(); block != nullptr; block = space->listed.after(*block))
            out.push_back(index::index_key(space->id, block->key()));
    return out;
}

// ---- leases and slot release

// Take the mutex once a lease id is available. Drawing ids is a system call, so it happens without the mutex.
std::unique_lock<std::mutex> Store::lock_with_lease_id() {
    LeaseIds::Batch batch;
    const bool drawn = ids_.low();
    if (drawn) LeaseIds::draw(&batch);
    std::unique_lock lock(mutex_);
    if (drawn) ids_.refill(batch);
    while (ids_.empty()) {  // other threads used up the ids before this one got the lock
        lock.unlock();
        LeaseIds::draw(&batch);
        lock.lock();
        ids_.refill(batch);
    }
    return lock;
}

const Lease& Store::grant(uint64_t holder, PinSet blocks, uint64_t length, double ttl_s, double now) {
    uint64_t id = ids_.next();
    while (id == 0 || leases_.has(id)) id = ids_.next();
    return leases_.grant(id, holder, std::move(blocks), length, ttl_s, now);
}

void Store::end_lease(const Lease& lease) {
    const PinSet blocks = leases_.end(lease);
    if (blocks.use_count() > 1) return;  // another lease shares the pins
    for (const BlockRef& block : *blocks) {
        fence_if_exiting(*block);
        if (add_pins(*block, -1) != 0) continue;
        pinned_bytes_ -= block->length;
        if (block->state.load(kRelaxed) == State::unlisted) {
            --unlisted_;
            free_slot(*block);
        } else {
            update_record(*block);
        }
    }
}

bool Store::release_locked(const Lease* lease, double now) {
    const bool in_force = now < lease->expires_at;
    end_lease(*lease);
    return in_force;
}

size_t Store::expire_locked(double now) {
    size_t count = 0;
    for (; const Lease* lease = leases_.expired(now); ++count) end_lease(*lease);
    counters_.leases_expired += count;
    return count;
}

// Return how many leading entries can be pinned within the holder's and the store's limits.
size_t Store::pinnable_count(const Blocks& blocks, uint64_t block_bytes, uint64_t holder) const {
    uint64_t room = leases_.room(holder);
    const uint64_t unpinned_room = options_.pinned_bytes_max - std::min(options_.pinned_bytes_max, pinned_bytes_);
    std::unordered_set<const Block*> fresh;
    for (size_t i = 0; i < blocks.size(); ++i) {
        const Block* block = blocks[i].get();
        if (block == nullptr) continue;
        if (block->pins.load(kRelaxed) == 0) fresh.insert(block);
        if (room < block_bytes || fresh.size() * block_bytes > unpinned_room) return i;
        room -= block_bytes;
    }
    return blocks.size();
}

void Store::use(Block& block, double now) {
    block.uses += block.uses != UINT8_MAX;
    block.used_at.store(now, kRelaxed);
    block.home->size.lru.access(block);
}

// Return whether an engine has read the block through the directory since the last check, and if so count a use.
bool Store::take_direct_read(Block& block, double now) {
    const bool marked = block.entry != Directory::kNoEntry && directory_->take_mark(block.entry);
    const bool inherited = table_ != nullptr && std::exchange((*table_)[block.record].marked, 0) != 0;
    if (!marked && !inherited) return false;
    block.uses += block.uses != UINT8_MAX;
    block.used_at.store(now, kRelaxed);
    return true;
}

// Unlist a live block and free its slot, now or when the last lease on it ends.
void Store::unlist(Block& block) {
    events_.add(index::index_key(block.space_id, block.key()), Tier::gone, block.space_id);
    if (!block.unneeded) returned_share_.on_removed(block.home->size.slots.slot_bytes);
    unlist_quietly(block);
}

void Store::unlist_quietly(Block& block) {
    Space& space = *block.home;
    if (block.entry != Directory::kNoEntry) {
        directory_->remove(block.entry, space.id, block.key());
        block.entry = Directory::kNoEntry;
    }
    space.blocks.erase(block);
    space.listed.erase(block);
    space.size.lru.remove(block);
    protections_.forget(block);
    space.size.retained -= block.retained;
    space.returned -= block.returned;
    space.tentative -= block.tentative;
    block.home = nullptr;
    live_bytes_ -= block.length;
    unverified_ -= !block.verified.load(kRelaxed);
    if (held(block)) {
        block.state.store(State::unlisted, kRelaxed);
        ++unlisted_;
        update_record(block);
    } else {
        free_slot(block);
    }
}

// Free a slot, or park it until its fence is lifted. This may destroy the block, whose last reference can be the slot's.
void Store::free_slot(Block& block) {
    block.home = nullptr;
    if (block.fenced) {
        block.state.store(State::parked, kRelaxed);
        quarantine_bytes_ += block.length;
        ++parked_by_fence_;
        return update_record(block);
    }
    if (table_ != nullptr) table_->remove(block.record);
    block.set_free();
    slots_.free(block.offset);
}

}  // namespace p2pkv::store
