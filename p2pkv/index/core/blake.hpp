// BLAKE2b (RFC 7693) and BLAKE3, unkeyed, with 32-byte digests. Portable code for inputs of a few kilobytes.
#pragma once

#include <cstddef>

namespace p2pkv::index {

/// Hashes at most 128 bytes, which is one BLAKE2b block.
void blake2b_short(const unsigned char* data, std::size_t size, unsigned char* digest);

void blake3(const unsigned char* data, std::size_t size, unsigned char* digest);

}  // namespace p2pkv::index
