// Computes vLLM's block hashes for a whole prompt in one call. p2pkv/index/vllm_hashes.py describes the algorithm.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

namespace p2pkv::index {

/// The hash algorithm, and the inputs of a block hash other than its tokens, already serialized by Python.
struct VllmRecipe {
  bool cbor;                // serialize as CBOR instead of pickle protocol 5
  bool xxhash;              // hash with XXH3-128 instead of SHA-256
  std::string root;         // the parent hash of the first block
  std::string first_extra;  // the extra keys of the first block
  std::string extra;        // the extra keys of all other blocks
  std::size_t lookahead;    // number of tokens after a block that its hash also covers
  bool int_parent;          // serialize a parent as the big-endian integer of its first 8 bytes (LMCache)
};

/// Writes the 16 bytes of the XXH3-128 digest to `out`, in canonical (big-endian) order.
void xxh3_128(const void* data, std::size_t size, char* out);

/// Returns the concatenated digests of all full blocks. Throws Invalid if the block size is 0.
std::string vllm_chain(const std::uint32_t* tokens, std::size_t count, std::int64_t block_tokens, const VllmRecipe& recipe);

}  // namespace p2pkv::index
