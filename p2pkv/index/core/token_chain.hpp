// Chained block hashes of engines other than vLLM. p2pkv/index/engine_keys.py says which engine uses which.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

namespace p2pkv::index {

/// Returns the concatenated hashes of all full blocks. `root` is used as the first block's parent.
///
///   "sha256_u32"     SHA-256(parent, little-endian 32-bit tokens)
///   "sha256_bigram"  the same with each token followed by its successor, so a block needs one more token
///   "sha256_u64"     SHA-256(parent, little-endian 64-bit tokens)
///   "blake3"         BLAKE3(parent, big-endian 32-bit tokens)
///   "builtin"        64-bit CPython's hash((parent, tuple(tokens), ())); hashes and root are 8 bytes, signed, big-endian
///
/// Throws Invalid for an unknown algorithm, a block size of 0, or a root of the wrong length.
std::string token_chain(const std::uint32_t* tokens, std::size_t count, std::int64_t block_tokens,
                        std::string_view algorithm, std::string_view root);

/// Returns the packed index hashes of the keys BLAKE2b-256(hexadecimal digest), for concatenated 32-byte digests.
std::string hex_key_hashes(std::string_view digests);

}  // namespace p2pkv::index
