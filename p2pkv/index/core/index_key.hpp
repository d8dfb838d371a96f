// Derives the 64-bit index key of a block. Compiled into every extension that queries the index or reports changes.
#pragma once
#include <cstdint>
#include <string_view>

namespace p2pkv::index {

/// Reduces a block hash of at least 8 bytes to 64 bits that distinguish the blocks of a namespace. For vLLM's digests
/// these are the last 8 bytes, big-endian, which is the number in vLLM's KV events. Other keys may share any 8 bytes
/// ("block 0000000001"), so they are hashed with XXH3-64.
std::uint64_t index_hash(std::uint64_t space, std::string_view block_hash);

/// Returns a block's key in the index and on the wire: its index hash, salted with its namespace.
std::uint64_t index_key(std::uint64_t space, std::string_view block_hash);

}  // namespace p2pkv::index
