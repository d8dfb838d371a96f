// A block's occupancy of one slot. The store owns it; holders of a BlockRef may read its constant fields.
#pragma once
#include <atomic>
#include <cstring>
#include <memory>
#include <string_view>

#include "slab.hpp"
#include "store_types.hpp"

namespace p2pkv::store {

struct Space;

// The reasons for which a block's copy in this store is not needed. Mirrors agent/placement/copies.py.
constexpr uint8_t kAtPeer = 1, kInPages = 2, kOnDisk = 4;
constexpr uint8_t kAllReasons = kAtPeer | kInPages | kOnDisk;

// A block's links in an intrusive list (list.hpp), which needs no allocation and removes a block in O(1).
struct Links {
    Block* before = nullptr;
    Block* after = nullptr;
};

// A Block and its shared_ptr control block take three cache lines, plus 16 bytes in its slot and 26 in its namespace's
// table: 234 MB per million. The key is stored inline at its maximum length, because a second allocation would cost as much
// as it saves. A lookup of a key of up to 32 bytes reads only the first line, and a change of the LRU order the first two.
//
// The store's mutex guards the fields that change. Reads of the atomic ones without it may see a stale value.
struct Block {
    Block(uint64_t space_id, Space* home, std::string_view name, uint32_t length, double now)
        : key_bytes(static_cast<uint8_t>(name.size())), used_at(now), home(home), length(length), space_id(space_id) {
        std::memcpy(key_data, name.data(), name.size());
    }
    std::string_view key() const { return {key_data, key_bytes}; }
    // Forced inline, like every function that only prefetches, because gcc otherwise drops the call.
    [[gnu::always_inline]] void prefetch() const {
        for (size_t at = 0; at < sizeof(Block); at += 64) __builtin_prefetch(reinterpret_cast<const char*>(this) + at);
    }

    // Writes to disks and shared storage read a slot without a pin or the mutex, and call `is_intact` before and after.
    // Before, its load pairs with `set_live`, so the bytes and the checksum are complete. After, its fence pairs with that of
    // `set_free`: a read that saw a byte of the slot's next block also sees that this one is gone. The mutex alone would let
    // those bytes pass the state. It does hold back x86's non-temporal stores, so these orders cost nothing there.
    void set_live() { state.store(State::live, std::memory_order_release); }
    void set_free() {
        state.store(State::free, std::memory_order_relaxed);
        std::atomic_thread_fence(std::memory_order_release);
    }
    bool is_intact() const {
        std::atomic_thread_fence(std::memory_order_acquire);
        return state.load(std::memory_order_acquire) == State::live && verified.load(std::memory_order_relaxed);
    }

    std::atomic<State> state{State::writing};
    std::atomic<bool> has_checksum{false};  // `checksum` is set and final
    std::atomic<bool> verified{true};  // false from adoption until the bytes have been found to match `checksum`
    const uint8_t key_bytes;
    uint8_t uses = 0;  // since commit, capped at 255
    bool cold : 1 = false;  // close to eviction; see Lru::cool
    bool chosen : 1 = false;  // queued to be evicted first; see Lru::choose
    bool unneeded : 1 = false;  // it has a reason, or its namespace is retired; see Lru::set_unneeded
    bool covered : 1 = false;  // known to be protected; see Protections::covers
    bool deferred : 1 = false;  // protected, and passed over by eviction; see Lru::defer
    bool waived : 1 = false;  // chosen in spite of its protection; see Store::choose
    bool retained : 1 = false;  // exempt from eviction; see Store::retain
    bool fenced : 1 = false;  // the slot must not be reused; see Store::adopt
    bool returned : 1 = false;  // its prompt was requested again; see Store::mark_returned
    bool tentative : 1 = false;  // returned, but only soon after it was computed
    bool ahead : 1 = false;  // chosen ahead of the policy's victims; see Store::choose_ahead
    uint8_t reasons = 0;  // where else the block is kept
    uint32_t record = 0;  // its record in the slot table, if the store has one
    std::atomic<uint32_t> pins{0};
    char key_data[kKeyBytesMax];

    Links order;  // in the eviction order, coldest first
    std::atomic<double> used_at;
    Space* home;  // the open namespace in which the block is live or being written; otherwise null

    Links listed;  // in the namespace's insertion order
    Digest checksum{};
    uint32_t entry = ~uint32_t{0};  // its directory entry, or Directory::kNoEntry
    // Constant once the reservation has been returned.
    const uint32_t length;
    const uint64_t space_id;
    uint64_t offset = 0;
    uint64_t generation = 0;
};
static_assert(sizeof(Block) == 176);

inline BlockRef make_block(uint64_t space_id, Space* home, std::string_view key, uint32_t length, double now) {
    return std::allocate_shared<Block>(Slab<Block>(), space_id, home, key, length, now);
}

}  // namespace p2pkv::store
