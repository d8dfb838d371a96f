// A block's occupancy of one slot. The store owns it; holders of a BlockRef may read its constant fields.
#pragma once
#include <atomic>
#include <cstring>
#include <memory>
#include <string_view>

#include "store_types.hpp"

namespace p2pkv::store {

struct Space;

// A block's links in an intrusive list (list.hpp), which needs no allocation and removes a block in O(1).
struct Links {
    Block* before = nullptr;
    Block* after = nullptr;
};

// A Block takes 176 bytes, or 192 with its shared_ptr control block in the same allocation, plus 16 in its slot and 8 to
// 16 in its namespace's table. That measures as 229 bytes per block, or 230 MB per million. The key is stored inline at
// its maximum length, because a second allocation would cost as much as it saves for typical keys of 16 to 32 bytes.
struct Block {
    Block(uint64_t space_id, Space* home, std::string_view name, uint32_t length, double now)
        : space_id(space_id), home(home), used_at(now), length(length), key_bytes(static_cast<uint8_t>(name.size())) {
        std::memcpy(key_data, name.data(), name.size());
    }
    std::string_view key() const { return {key_data, key_bytes}; }
    // Forced inline, like every function that only prefetches, because gcc otherwise drops the call.
    [[gnu::always_inline]] void prefetch() const {
        for (size_t at = 0; at < sizeof(Block); at += 64) __builtin_prefetch(reinterpret_cast<const char*>(this) + at);
    }

    // Constant once the reservation has been returned.
    const uint64_t space_id;
    uint64_t offset = 0;
    uint64_t generation = 0;

    // Guarded by the store's mutex.
    Space* home;  // the open namespace in which the block is live or being written; otherwise null
    Block* next = nullptr;  // the next block in the same hash bucket
    Links order;            // in the eviction order, coldest first
    Links listed;           // in the namespace's insertion order

    // Written under the store's mutex. Reads without it may see a stale value.
    std::atomic<double> used_at;
    const uint32_t length;
    std::atomic<uint32_t> pins{0};
    std::atomic<State> state{State::writing};
    std::atomic<bool> has_checksum{false};  // `checksum` is set and final
    std::atomic<bool> verified{true};  // false from adoption until the bytes have been found to match `checksum`
    const uint8_t key_bytes;
    uint8_t uses = 0;  // since commit, capped at 255. Guarded by the store's mutex
    bool cold : 1 = false;  // close to eviction; see Lru::cool. Guarded by the store's mutex
    bool chosen : 1 = false;  // queued to be evicted first; see Lru::choose. Guarded by the store's mutex
    bool borrowed : 1 = false;  // a peer keeps this block; see Lru::borrow. Guarded by the store's mutex
    bool retained : 1 = false;  // exempt from eviction; see Store::retain. Guarded by the store's mutex
    bool fenced : 1 = false;  // the slot must not be reused; see Store::adopt. Guarded by the store's mutex
    uint32_t record = 0;  // its record in the slot table, if the store has one. Guarded by the store's mutex
    uint32_t entry = ~uint32_t{0};  // its directory entry, or Directory::kNoEntry. Guarded by the store's mutex
    char key_data[kKeyBytesMax];
    Digest checksum{};
};

}  // namespace p2pkv::store
