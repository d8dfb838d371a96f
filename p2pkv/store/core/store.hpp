// The block metadata store: maps blocks to arena slots, tracks leases, and evicts to make space.
//
// It manages offsets and never accesses the bytes. Thread-safe, so that the event loop and the I/O threads can all call
// it: a single mutex is held for microseconds, and across no system call except to allocate. `now` is the caller's
// CLOCK_MONOTONIC in seconds. p2pkv/store/dram.py lists the invariants.
#pragma once
#include <array>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "block.hpp"
#include "directory.hpp"
#include "events.hpp"
#include "lease_ids.hpp"
#include "leases.hpp"
#include "list.hpp"
#include "lru.hpp"
#include "protections.hpp"
#include "returned_share.hpp"
#include "slot_table.hpp"
#include "slots.hpp"
#include "store_types.hpp"
#include "table.hpp"

namespace p2pkv::store {

// The slots and the eviction order shared by all namespaces with the same slot size.
struct SizeClass {
    SizeClass(SlotSize& slots, bool evict) : slots(slots), lru(evict) {}
    SlotSize& slots;
    Lru lru;
    uint32_t namespaces = 0;
    size_t retained = 0;   // live blocks that are exempt from eviction
    double horizon_s = 0;  // the longest idle time among the blocks evicted recently
    bool has_policy = false;  // whether an eviction policy queues its victims, also those that it does not track
    size_t repacking_pause = 0;  // in evictions
    double vacated_at = 0;       // when it last worked on its withheld run
};

// A namespace, with its committed blocks and its reservations.
struct Space {
    Space(uint64_t id, uint32_t block_bytes, SizeClass& size, uint64_t seed)
        : id(id), block_bytes(block_bytes), size(size), blocks(seed) {}
    const uint64_t id;
    const uint32_t block_bytes;
    SizeClass& size;
    Table blocks;                 // live and writing
    List<&Block::listed> listed;  // live blocks in insertion order
    bool retired = false;         // see Store::set_retired
    size_t returned = 0;          // live blocks; see Store::mark_returned
    size_t tentative = 0;         // among those
};

struct Options {
    uint64_t capacity_bytes = 0;
    uint64_t extent_bytes = 0;
    bool evict = true;  // if false, a full store returns no_space
    LeaseLimits leases;
    uint64_t pinned_bytes_max = 0;      // across all leases, counting each block once
    std::optional<uint64_t> lease_seed;  // predictable lease ids, for tests; else from the kernel
};

struct Stats {
    uint64_t capacity_bytes, free_bytes, live_bytes, pinned_bytes, quarantined_bytes;
    uint64_t namespaces, blocks_live, blocks_writing, blocks_unlisted, blocks_quarantined, leases;
    uint64_t commits, aborts, evictions, extents_reclaimed, quarantines, leases_expired, no_space;
};

// The outcome of ending a reservation. `dropped`: its namespace was removed. `over`: it had already ended (a caller bug).
enum class Ended : uint8_t { done, dropped, over };

// Like Pinned, but with references to the blocks; null for a miss.
struct PinnedBlocks {
    uint64_t lease = 0;
    double ttl_s = 0;
    double expires_at = 0;
    size_t considered = 0;
    Blocks blocks;
};

// A block in an extent that another slot size takes, and the slot that is reserved for its copy.
struct Move {
    BlockRef from, to;
};
struct Moves : std::vector<Move> {
    uint64_t copied_bytes = 0;    // by the earlier moves of the same call
    bool is_over_budget = false;  // plan only the moves of blocks that must not be evicted
    bool is_optional = false;     // the reservation can evict a block of its own size instead
};
// Carries out moves as Store::reserve describes. Called without the store's mutex.
using Mover = std::function<void(const Moves&)>;

struct ReservedRange {
    BlockRange slots;  // a hole unless the result is `ok`
    std::vector<Reserved> results;
};

class Store {
  public:
    // Throws std::invalid_argument if the capacity and the extent size are inconsistent.
    explicit Store(const Options& options);
    ~Store();
    Store(const Store&) = delete;
    Store& operator=(const Store&) = delete;

    // ---- the interface for I/O threads

    // Lease the requested blocks that are stored, for ttl_s (clamped). Counts as a use, in reverse key order.
    // `holder` is the lease's owner; limits apply per holder.
    Pinned pin(uint64_t space, const std::vector<std::string_view>& keys, double ttl_s, double now, uint64_t holder);
    // End a lease, and return whether it was still valid. Another holder's lease is not released, and yields false.
    bool release(uint64_t lease, double now, uint64_t holder);
    // Reserve a slot for a new block. The caller must commit, abort or park it exactly once.
    // If blocks of another size are in the way, this may return no_space and fill the empty `moves`. The caller then copies each
    // block, calls `commit_move` or aborts the destination, and reserves again.
    Reserved reserve(uint64_t space, std::string_view key, double now, BlockRef* out, Moves* moves = nullptr);
    // Make a written block visible. Returns false, and frees the slot, if its namespace has been dropped.
    bool commit(const BlockRef& block, const Digest& checksum, double now);
    void abort(const BlockRef& block);
    // The block size of a namespace in bytes; 0 if it is not open.
    uint64_t block_bytes(uint64_t space) const;

    // ---- variants with more detailed results. The caller must hold a reference to any block that it passes.

    // Set `verified_only` unless the reader compares the bytes with their checksum itself, as peers do.
    PinnedBlocks pin_blocks(uint64_t space, const std::vector<std::string_view>& keys, double ttl_s, double now,
                            uint64_t holder, bool verified_only = false);
    // Grant another lease on the blocks of a valid lease, in constant time. Returns 0 if there is no such lease, or if the
    // holder has reached a limit. Only for lease ids from a trusted source.
    uint64_t share(uint64_t lease, double ttl_s, double now, uint64_t holder);
    // Release a lease regardless of its holder. Only for lease ids from a trusted source.
    bool release_any(uint64_t lease, double now);
    // End all expired leases and return their number. A pin or a reserve that runs out of space does this too.
    size_t expire(double now);
    Ended commit(Block& block, const Digest& checksum, double now);
    Ended abort(Block& block);

    // Quarantine a reservation that a transfer may still write to: its slot stays unavailable until clear(token).
    // Tokens from 1 << 63 upward are reserved for p2pkv.store.dram; native threads use smaller ones.
    Ended park(Block& block, uint64_t token);
    size_t clear(uint64_t token);

    // ---- ranges (ranges.cpp). Each acts like its single-block variant on every entry in order, and skips holes.

    // A call moves at most two units' worth of bytes, or one block, and later calls continue. It exceeds that only for blocks
    // that must not be evicted: on a disk that resists scans, or if a reservation would otherwise fail.
    ReservedRange reserve_range(uint64_t space, KeySpan keys, double now, const Mover& mover = {});
    // `checksums` has one element per entry. The outcome of a hole is `dropped`.
    std::vector<Ended> commit_range(std::span<const BlockRef> slots, const Digest* checksums, double now);
    // Both skip the reservations that have ended, and return the number of the others.
    size_t abort_range(std::span<const BlockRef> slots);
    size_t park_range(std::span<const BlockRef> slots, uint64_t token);
    BlockRange lookup_range(uint64_t space, KeySpan keys) const;
    // Returns one byte per key: 1 if the block existed.
    std::vector<uint8_t> erase_range(uint64_t space, KeySpan keys);

    // ---- namespaces

    // Maintain a shared-memory block directory for engines. Call this on an empty store. Throws std::system_error.
    void publish(int table_fd, int marks_fd, uint64_t entries);
    const Directory* directory() const { return directory_.get(); }

    // Open a namespace; idempotent. Returns false if one slot is larger than the arena. Throws std::invalid_argument if
    // the slot is not a whole number of pages, or is smaller than the block.
    bool open(uint64_t space, uint64_t block_bytes, uint64_t slot_bytes);
    // Remove a namespace and return its number of blocks. Leased and reserved slots stay allocated until released.
    size_t drop(uint64_t space);

    // ---- reading

    // Find a block without counting a use or pinning it. Returns null on a miss.
    BlockRef lookup(uint64_t space, std::string_view key) const;
    // Return one byte per key: 1 if the block is stored.
    std::vector<uint8_t> present(uint64_t space, const std::vector<std::string_view>& keys) const;
    // Mark blocks as recently used, in reverse key order. Returns how many of them are stored.
    size_t touch(uint64_t space, const std::vector<std::string_view>& keys, double now);
    // Move the continuation of a prompt directly behind its predecessor, so that its last block is evicted first. Returns
    // false, and changes nothing, if the predecessor is absent or cold. Behind a queued predecessor, this acts like `touch`.
    bool touch_behind(uint64_t space, KeySpan keys, std::string_view predecessor, double now);
    // Return how often a block of this namespace's slot size has become the most recently used.
    uint64_t lru_moves(uint64_t space) const;
    // Delete a block and return whether it existed. Its slot is freed only when its leases have ended.
    bool erase(uint64_t space, std::string_view key);
    size_t count(uint64_t space) const;
    // Return the keys of at most `limit` blocks, in insertion order.
    std::vector<std::string> keys(uint64_t space, size_t limit) const;
    // Return the next page of blocks in insertion order. Starts at the oldest if no block of `previous` is still stored.
    BlockRange page_after(uint64_t space, const BlockRange& previous, size_t limit) const;
    // Return at most `limit` keys, most recently used first (so a prefix precedes its continuation), followed by the next
    // page's cursor, which is empty at the end. The scan is bounded and covers all namespaces with this slot size, so a
    // page may hold only a cursor. A cursor is a place (namespace id plus key), or empty for the first page. Returns an
    // empty vector if the cursor's block has been evicted.
    std::vector<std::string> hot(uint64_t space, size_t limit, std::string_view from) const;
    // Apply engines' direct reads to the LRU order, for up to `most` blocks, going from `from` (or the newest block)
    // towards older ones. Returns the key to resume from, which is empty at the end.
    std::string count_marks(uint64_t space, std::string_view from, size_t most, double now);

    // ---- demotion

    // Mark the `share` of each slot size's blocks that is next in eviction order as cold, and return the newly cold ones
    // in that order. They are not pinned: a caller that copies one must check afterwards that it is still stored.
    Blocks cool(double share);

    // ---- hints from eviction policies, which only change the eviction order.

    // Block counts of one slot size: stored blocks, free slots, and victims that are chosen or unneeded.
    struct Room {
        uint64_t live, free, chosen;
    };
    Room room(uint64_t space) const;
    // Return the next victims of this slot size. Those that are chosen or unneeded are included only if `queued`.
    Blocks next(uint64_t space, size_t most, bool queued) const;
    // Return up to `most` evictable blocks of a namespace: those near the cold end in eviction order, then the oldest.
    // Retained blocks that the scan passes move to the hot end. Protected blocks are left out.
    BlockRange evictable_range(uint64_t space, size_t most);
    // Queue blocks to be evicted first, in order, unless spared later. Returns one byte per key: 1 if queued.
    // With `waive`, those that are protected now lose their protection while they are queued.
    std::vector<uint8_t> choose(uint64_t space, KeySpan keys, bool waive = false);
    // Queue blocks to be evicted before those that are queued already, from the last one, unless spared later.
    void choose_ahead(uint64_t space, KeySpan keys);
    // Of the next `most` victims that are not queued, spare those that `keeps` flags by index key, and queue the others.
    // Returns the number queued. `keeps` runs under the mutex. With `colder_than`, stop at the first block that was used no
    // earlier than the next such victim of that namespace's slot size.
    using Keeps = std::function<std::vector<uint8_t>(std::span<const uint64_t>)>;
    size_t choose_next(uint64_t space, size_t most, const Keeps& keeps, std::optional<uint64_t> colder_than);
    // Move blocks to the most recently used end, in reverse order. Returns one byte per key: 1 if moved.
    // With `unneeded_too`, they lose all reasons but kInPages. A block with that one moves within the unneeded blocks.
    std::vector<uint8_t> spare(uint64_t space, KeySpan keys, bool unneeded_too);
    // Record where else blocks are kept, unless they are retained. They are then evicted first, in reverse key order.
    void add_reasons(uint64_t space, KeySpan keys, uint8_t reasons);
    // Remove reasons from some blocks, or from all. A block that loses its last one becomes the most recently used.
    void remove_reasons(uint64_t space, KeySpan keys, uint8_t reasons);
    void clear_reasons(uint8_t reasons);
    // Return each key's reasons, or 0 if its block is not stored.
    std::vector<uint8_t> reasons(uint64_t space, KeySpan keys) const;
    // Return one byte per key: 1 if the block is stored, has no reason, and is not retired.
    std::vector<uint8_t> needed(uint64_t space, const std::vector<std::string_view>& keys) const;
    // Return the same, with 1 also for the blocks whose only reason is kInPages. This node keeps those in memory too.
    std::vector<uint8_t> owned(uint64_t space, const std::vector<std::string_view>& keys) const;
    // Return one byte per key: 1 if the block was read since it was stored. Applies pending direct reads first.
    std::vector<uint8_t> reused(uint64_t space, const std::vector<std::string_view>& keys, double now);
    uint64_t unneeded_bytes() const;
    // Return the size of the blocks that were needed when they were evicted.
    uint64_t evicted_needed_bytes() const;
    // Set whether no engine can use a namespace's blocks. If so, new and spared ones are unneeded, unless retained.
    // Returns whether the setting changed. The caller must then `spare` the stored blocks, which it can do in steps.
    bool set_retired(uint64_t space, bool retired);
    bool is_retired(uint64_t space) const;

    // ---- scan resistance (returned.cpp), for a store without an eviction policy, protections or demotion

    // Exempt returned blocks from eviction while they fit into an adaptive share of at most `returned_bytes_max`.
    void resist_scans(uint64_t returned_bytes_max);
    // Mark blocks as belonging to a prompt that was requested again. Returns a journal record for each newly confirmed one.
    // With `tentative`, they are exempt only while all returned blocks fit, so they never displace confirmed ones. A restore
    // confirms all marks.
    std::string mark_returned(uint64_t space, KeySpan keys, double now, bool tentative = false);
    // Keep the next commit of the evicted blocks with these index keys from adapting the share.
    void forget_victims(std::span<const uint64_t> keys);

    // ---- protection (protections.cpp)

    // For `ttl_s`, evict the blocks with these index keys only if nothing else makes room. This includes blocks that are
    // stored later, but not unneeded ones. Returns the number of leading keys that the table had room for.
    size_t protect(std::span<const uint64_t> keys, double ttl_s, double now);
    // Return up to `most` of the protected blocks that `evictable_range` has left out, in eviction order.
    BlockRange deferred_range(uint64_t space, size_t most) const;

    // ---- retention

    // Exempt blocks from eviction, or end the exemption. Returns one byte per key: 1 if the block is stored. Unlike a
    // lease, this does not protect a slot: the block can be deleted, or moved so that another slot size gets its extent.
    std::vector<uint8_t> retain(uint64_t space, const std::vector<std::string_view>& keys, bool retained);
    // Replace a block with its copy. Returns false, and frees the copy, if the block was removed since `reserve`.
    bool commit_move(Block& from, Block& to);
    // Returns one byte per key: 1 if its block is retained or pinned. Moves retained ones to the most recently used end.
    std::vector<uint8_t> spare_unevictable(uint64_t space, const std::vector<std::string_view>& keys);

    // Return a block's journal record (records.hpp), or an empty string if the block is not stored.
    // `with_tentative` also saves a tentative mark, which is safe only in a journal that is in eviction order.
    std::string record(const Block& block, bool with_tentative = false) const;
    // Return the journal record for a block's deletion.
    std::string record_gone(uint64_t space, std::string_view key);
    // Return the journal records of all stored blocks.
    std::string records() const;
    // Rebuild an empty store, with its namespaces open, from records in any order. The latest record for a slot or a key
    // wins. Records are validated, and damaged or inconsistent ones are skipped.
    struct Restored {
        size_t blocks, damaged;
    };
    Restored restore(std::string_view records, double now);

    // ---- kept memory (adoption.cpp)

    // Restore the blocks of the open namespaces from a slot table, which may be an empty file, and maintain it from now on.
    // Call this on an empty store, after `publish` if an earlier run had a directory. Throws UnreadableTable and
    // std::system_error, after which the store must not be used.
    //
    // A slot that was reserved, parked or leased when an earlier run ended is fenced: its block, if any, can be read and
    // deleted, but the slot is not reused before `lift_fence`.
    struct Adopted {
        size_t blocks, dropped;
        std::vector<uint32_t> fences;  // each is the earliest run that may still access some slots
    };
    Adopted adopt(int table_fd, uint32_t run, bool keep_directory, double now);
    // Declare that all operations of the earlier runs from `since` on have ended.
    void lift_fence(uint32_t since, std::vector<uint64_t> except_offsets);
    size_t fenced_slots() const;
    // From now on, fence a slot when its lease ends or its write is cancelled. An exiting agent ends both on behalf of
    // engines that are still running.
    void prepare_exit();

    // Adopted blocks stay out of the directory until the caller has hashed them, which needs no lease.
    Blocks unverified(uint64_t space, const std::vector<std::string_view>& keys) const;
    // Take the next unverified blocks, most recently used first. A batch may be empty; nullopt means that none follows.
    std::optional<Blocks> next_unverified(uint64_t bytes_wanted);
    // Mark a block as verified, or delete it. Does nothing if it has been removed or verified meanwhile.
    void end_verification(Block& block, bool intact);
    size_t unverified_blocks() const;
    uint64_t corrupt_blocks() const;

    // ---- the ownership log

    Events take_events();
    // Return the index keys of all stored blocks, in any order.
    std::vector<uint64_t> index_keys() const;

    // ---- statistics and checks

    Stats stats() const;
    std::vector<std::pair<uint64_t, uint64_t>> leased_bytes() const;  // by holder
    // Describe an inconsistency in the metadata, or return an empty string. A full scan, for tests.
    std::string problem() const;
    // Let leased blocks be evicted, so that tests can check that they detect the missing guard.
    void ignore_leases_for_tests(bool ignore);

  private:
    struct Counters {
        uint64_t commits, aborts, evictions, extents_reclaimed, quarantines, leases_expired, no_space;
    };

    Space* find(uint64_t space) const;
    size_t retired_blocks(const SizeClass& size) const;
    static void queue_if_retired(Block& block);
    Block* find_live(const Space& space, std::string_view key) const;
    Block* at_place(std::string_view place) const;
    // Return each key's live block, or null.
    std::vector<Block*> find_all(uint64_t space, KeySpan keys) const;
    // Call `visit` on each key's live block, last key first. Returns its result per key, or 0 for a miss.
    template <class Visit>
    std::vector<uint8_t> visit_backwards(uint64_t space, KeySpan keys, Visit&& visit) const {
        std::vector<uint8_t> out(keys.size());
        const std::lock_guard lock(mutex_);
        const std::vector<Block*> blocks = find_all(space, keys);
        for (size_t i = keys.size(); i-- != 0;)
            if (blocks[i] != nullptr) out[i] = visit(*blocks[i]);
        return out;
    }
    Reserved reserve_locked(Space* space, std::string_view key, double now, BlockRef* out, Moves* moves);
    Ended commit_locked(Block& block, const Digest& checksum, double now);
    bool choose_locked(Block& block, bool ahead = false);
    void prefetch_removal(const Block& block) const;

    // ---- leases and slot release
    // Whether a lease keeps this block in its slot. Every path that reuses a slot goes through this guard.
    bool held(const Block& block) const {
        return block.pins.load(std::memory_order_relaxed) != 0 && !ignore_leases_;
    }
    bool evictable(const Block& block) const { return !held(block) && !block.retained && !block.fenced; }
    std::unique_lock<std::mutex> lock_with_lease_id();
    const Lease& grant(uint64_t holder, PinSet blocks, uint64_t length, double ttl_s, double now);
    void end_lease(const Lease& lease);
    bool release_locked(const Lease* lease, double now);
    size_t expire_locked(double now);
    size_t pinnable_count(const Blocks& blocks, uint64_t block_bytes, uint64_t holder) const;
    Ended end_writing(Block& block);
    void use(Block& block, double now);
    bool take_direct_read(Block& block, double now);
    void list(Block& block, const Digest& checksum, double used_at);
    void make_visible(Block& block, const Digest& checksum);
    void unlist(Block& block);
    void unlist_quietly(Block& block);
    void add_to_directory(Block& block);
    bool take_slot(SizeClass& size, const BlockRef& block);
    void free_slot(Block& block);
    void evict(Block& block);

    // ---- kept memory
    void update_record(const Block& block) {
        if (table_ != nullptr) table_->update(block);
    }
    Block* adopt_record(uint32_t number, double now);
    void fence(Block& block, uint32_t since);
    void fence_if_exiting(Block& block);

    // ---- scan resistance
    // The exempt segments, as the first of them. `kNoneExempt` follows all segments.
    using Exempt = Segment;
    static constexpr Exempt kNoneExempt{3};
    static bool is_exempt(const Block& block, Exempt exempt) { return Lru::segment_of(block) >= exempt; }
    uint64_t returned_bytes(Segment from = Segment::tentative) const;
    uint64_t exempt_bytes() const { return ignore_exemption_ ? 0 : returned_share_.bytes(); }
    Exempt segments_within(uint64_t bytes) const;
    Exempt fitting() const { return segments_within(exempt_bytes()); }
    // A slot size that is being written evicts its own excess. Other sizes allow for that, or they would trade extents.
    Exempt nearly_fitting() const { return segments_within(exempt_bytes() + exempt_bytes() / 16); }
    void set_returned(Block& block, double now, bool tentative);
    Block* victim_or_returned(SizeClass& size, Block* victim, Exempt exempt);
    bool evict_exempt(SizeClass& size, double now, Moves* moves);
    bool can_spare_extent(const SizeClass& donor, const SizeClass& size, Exempt exempt) const;
    // A namespace's evictable blocks at the cold end of one segment. `complete` is false if the scan reached its limit.
    struct Candidates {
        Blocks blocks;
        bool complete = true;
    };
    Candidates scan_segment(const Space& space, Block* first, Segment segment, size_t most);
    Blocks merge_victims(const Space& space, const std::array<Candidates, 3>& segments, size_t most);
    double oldest_returned_at(Segment from = Segment::tentative) const;
    void remember_victim(const Block& block, bool spares_older);

    // ---- protection
    bool is_protected(Block& block) const {
        return !protections_.empty() && !ignore_protections_ && !block.unneeded && !block.waived && protections_.covers(block);
    }
    // Whether a block is never evicted with its extent when another slot size takes that.
    bool must_move(Block& block) const {
        return block.retained || is_protected(block) || (block.returned && is_exempt(block, nearly_fitting()));
    }
    bool defer_if_protected(Block& block) {
        if (!is_protected(block)) return false;
        block.home->size.lru.defer(block);
        return true;
    }
    void expire_protections(double now);
    bool evict_protected(SizeClass& size, double now, Moves* moves);

    // ---- eviction (eviction.cpp)
    bool make_room(SizeClass& size, double now, Moves* moves);
    bool evict_unprotected(SizeClass& size, double now, Moves* moves);
    Block* next_victim(SizeClass& size, double now);
    uint64_t window_slots(const SizeClass& donor, const SizeClass& size) const;
    SizeClass* surplus_donor(const SizeClass& size, const Block* own) const;
    bool shrink(SizeClass& donor, SizeClass& size, bool only_queued, double now, Moves& moves);
    // On a disk, a move costs a read and a write.
    bool moves_are_cheap(const Moves* moves) const {
        return moves != nullptr && !moves->is_over_budget && !returned_share_.enabled();
    }
    bool take_surplus(SizeClass& donor, SizeClass& size, double now, Moves& moves);
    bool take_short_run(SizeClass& donor, SizeClass& size, Moves& moves);
    bool reclaim_extent(SizeClass& size, const Block* own, double now, Moves* moves);
    bool reclaim_from(SizeClass& donor, const SizeClass& size, Moves* moves);
    // A run of whole extents and pool units, and its blocks.
    struct Window {
        Run run;
        std::vector<Block*> blocks;
    };
    Window coldest_window(SizeClass& donor, const SizeClass& size, bool with_moves);
    Window emptiest_window(const SizeClass& donor, const SizeClass& size) const;
    Window window_at(uint32_t unit, const SizeClass& donor, const SizeClass& size, bool with_moves) const;
    Window window_of(Run run) const;
    bool can_move(const Block& block) const {
        return block.state.load(std::memory_order_relaxed) == State::live && !held(block) && !block.fenced;
    }
    bool can_vacate(const Extent& extent, bool with_moves) const;
    bool vacate(const Window& window, SizeClass& size, Moves& moves);
    bool fits_budget(uint64_t bytes, size_t blocks, const Moves& moves) const;
    bool fits_budget(const Window& window, const Moves& moves, bool moves_all) const;
    bool plan_or_withhold(const Window& window, SizeClass& size, Moves& moves);
    bool continue_vacating(SizeClass& size, double now, Moves* moves);
    void vacate_ahead(double now, Moves& moves);
    bool withhold_next_run(SizeClass& size, double now);
    Window evict_queued(Run run);
    Window within_budget(const Window& window, const Moves& moves) const;
    bool release_idle_runs(const SizeClass& size, const Block& own, double now);
    bool release_all_runs();
    bool plan_repacking(SizeClass& size, Moves& moves);
    bool plan_compaction(SizeClass& size, Moves& moves);
    bool plan_moves(const Window& window, Moves& moves, bool moves_all = false);

    std::string problem_of_blocks() const;
    std::string problem_of_sums() const;
    std::string problem_of_table() const;

    mutable std::mutex mutex_;
    const Options options_;
    const uint64_t seed_;  // for the hash tables
    LeaseIds ids_;
    // The mutex guards everything below. The slots come first, so that the blocks outlive all pointers to them.
    Slots slots_;
    LeaseTable leases_;
    EventQueue events_;
    std::unordered_map<uint64_t, std::unique_ptr<Space>> spaces_;
    std::vector<const Space*> retired_spaces_;
    std::vector<std::unique_ptr<SizeClass>> sizes_;  // the oldest first
    std::unordered_map<uint64_t, std::vector<Block*>> parked_;
    Blocks chosen_cold_;  // made cold by `choose` or moved, and not yet reported by `cool`
    std::unique_ptr<Directory> directory_;  // if null, engines must request every block from the agent
    std::unique_ptr<SlotTable> table_;  // null unless the memory is kept
    std::unordered_map<uint32_t, std::vector<Block*>> fenced_;  // by the earliest run that may access them
    Blocks to_verify_;  // the next is last; may include blocks that have been verified or removed
    size_t unverified_ = 0;
    size_t parked_by_fence_ = 0;
    uint64_t corrupt_ = 0;
    bool exiting_ = false;
    ReturnedShare returned_share_;
    Counters counters_{};
    uint64_t live_bytes_ = 0;
    uint64_t evicted_needed_bytes_ = 0;
    uint64_t pinned_bytes_ = 0;
    uint64_t quarantine_bytes_ = 0;
    uint64_t writing_ = 0;
    uint64_t unlisted_ = 0;
    bool ignore_leases_ = false;
    bool ignore_protections_ = false;  // only within `evict_protected`
    bool ignore_exemption_ = false;    // only within `evict_exempt`
    mutable Protections protections_;  // a lookup caches its result
};

}  // namespace p2pkv::store
