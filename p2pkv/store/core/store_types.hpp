// Value types shared by the store's components and its callers.
#pragma once
#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

namespace p2pkv::store {

using Digest = std::array<unsigned char, 16>;
constexpr size_t kKeyBytesMin = 8;
constexpr size_t kKeyBytesMax = 64;

enum class State : uint8_t { free = 0, writing = 1, live = 2, unlisted = 3, parked = 4 };  // p2pkv.store.base.BlockState

// A block's occupancy of one slot, from reservation to reuse. Read `state`, `pins` and `used_at` only through the store.
struct Block;
using BlockRef = std::shared_ptr<Block>;
using Blocks = std::vector<BlockRef>;

// Blocks of one namespace, one entry per requested key. A null entry is a hole.
struct BlockRange {
    Blocks blocks;
};

// The result of a reservation: a subset of p2pkv.types.Status.
enum class Reserved : uint8_t { ok, exists, busy, no_space, invalid };

// The location and checksum of a pinned block, if `hit`. They stay valid for as long as the lease does.
struct Place {
    bool hit = false;
    uint64_t offset = 0;
    uint64_t length = 0;
    uint64_t generation = 0;
    Digest checksum{};
};

struct Pinned {
    uint64_t lease = 0;    // 0: nothing was pinned
    double ttl_s = 0;
    double expires_at = 0;
    size_t considered = 0;  // later keys were skipped because the holder or the store reached its pin limit
    std::vector<Place> places;  // one per key
};

struct LeaseLimits {
    double ttl_min_s = 0.05;
    double ttl_max_s = 30.0;
    uint64_t leases_max = 65536;
    uint64_t leases_per_holder_max = 4096;
    uint64_t bytes_per_holder_max = uint64_t{1} << 62;
};

}  // namespace p2pkv::store
