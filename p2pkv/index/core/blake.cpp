#include "blake.hpp"

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>

namespace p2pkv::index {
namespace {

constexpr std::size_t kDigestBytes = 32;
constexpr std::uint64_t kIv[8] = {0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
                                  0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179};

/// The order in which each round reads the message words.
constexpr std::uint8_t kOrder2b[10][16] = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
    {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4}, {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
    {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13}, {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
    {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11}, {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
    {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5}, {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0}};
constexpr std::uint8_t kOrder3[7][16] = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, {2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8},
    {3, 4, 10, 12, 13, 2, 7, 14, 6, 5, 9, 0, 11, 15, 8, 1}, {10, 7, 12, 9, 14, 3, 13, 15, 4, 0, 11, 2, 5, 8, 1, 6},
    {12, 13, 9, 11, 15, 10, 14, 8, 7, 2, 5, 3, 0, 1, 6, 4}, {9, 14, 11, 5, 8, 12, 15, 1, 13, 3, 0, 10, 2, 6, 4, 7},
    {11, 15, 5, 0, 1, 9, 8, 6, 14, 10, 2, 12, 3, 4, 7, 13}};

template <typename Word>
Word rotate_right(Word word, unsigned bits) {
  return word >> bits | word << (8 * sizeof word - bits);
}

/// One round: four columns, then four diagonals. The algorithms differ in word size and rotations.
template <unsigned R0, unsigned R1, unsigned R2, unsigned R3, typename Word>
[[gnu::always_inline]] inline void mix_round(Word* v, const Word* message, const std::uint8_t* order) {
#pragma GCC unroll 8
  for (unsigned i = 0; i < 8; ++i) {
    const unsigned slant = i / 4;
    Word &a = v[i % 4], &b = v[4 + (i + slant) % 4], &c = v[8 + (i + 2 * slant) % 4], &d = v[12 + (i + 3 * slant) % 4];
    a += b + message[order[2 * i]];
    d = rotate_right<Word>(d ^ a, R0);
    c += d;
    b = rotate_right<Word>(b ^ c, R1);
    a += b + message[order[2 * i + 1]];
    d = rotate_right<Word>(d ^ a, R2);
    c += d;
    b = rotate_right<Word>(b ^ c, R3);
  }
}

using Chaining = std::array<std::uint32_t, 8>;
constexpr std::size_t kBlockBytes = 64, kChunkBytes = 1024;
constexpr std::uint32_t kChunkStart = 1, kChunkEnd = 2, kParent = 4, kRoot = 8;

constexpr Chaining initial3() {
  Chaining words{};
  for (std::size_t i = 0; i < words.size(); ++i) words[i] = static_cast<std::uint32_t>(kIv[i] >> 32U);
  return words;
}

Chaining compress3(Chaining state, const void* block, std::size_t size, std::uint64_t chunk, std::uint32_t flags) {
  constexpr Chaining kInitial = initial3();
  std::uint32_t message[16] = {}, v[16];
  std::memcpy(message, block, size);
  std::copy_n(state.begin(), 8, v);
  std::copy_n(kInitial.begin(), 4, v + 8);
  v[12] = static_cast<std::uint32_t>(chunk);
  v[13] = static_cast<std::uint32_t>(chunk >> 32U);
  v[14] = static_cast<std::uint32_t>(size);
  v[15] = flags;
#pragma GCC unroll 7
  for (const auto& order : kOrder3) mix_round<16, 12, 8, 7>(v, message, order);
  for (std::size_t i = 0; i < state.size(); ++i) state[i] = v[i] ^ v[i + 8];
  return state;
}

/// Returns the chaining value of the subtree that starts at chunk number `chunk`. `root` is kRoot or 0.
Chaining subtree(const unsigned char* data, std::size_t size, std::uint64_t chunk, std::uint32_t root) {
  if (size > kChunkBytes) {
    std::size_t left = kChunkBytes;
    while (2 * left < size) left *= 2;
    const Chaining children[2] = {subtree(data, left, chunk, 0),
                                  subtree(data + left, size - left, chunk + left / kChunkBytes, 0)};
    return compress3(initial3(), children, kBlockBytes, 0, kParent | root);
  }
  Chaining state = initial3();
  std::uint32_t flags = kChunkStart;
  for (; size > kBlockBytes; data += kBlockBytes, size -= kBlockBytes, flags = 0) {
    state = compress3(state, data, kBlockBytes, chunk, flags);
  }
  return compress3(state, data, size, chunk, flags | kChunkEnd | root);
}

}  // namespace

void blake2b_short(const unsigned char* data, std::size_t size, unsigned char* digest) {
  std::uint64_t message[16] = {}, v[16], state[kDigestBytes / 8];
  std::memcpy(message, data, size);
  std::copy_n(kIv, 8, v);
  std::copy_n(kIv, 8, v + 8);
  v[0] ^= 0x01010000U | kDigestBytes;  // parameters: fanout 1, depth 1, no key
  std::copy_n(v, 4, state);
  v[12] ^= size;
  v[14] = ~v[14];  // the final block
#pragma GCC unroll 12
  for (unsigned round = 0; round < 12; ++round) mix_round<32, 24, 16, 63>(v, message, kOrder2b[round % 10]);
  for (unsigned i = 0; i < 4; ++i) state[i] ^= v[i] ^ v[i + 8];
  std::memcpy(digest, state, kDigestBytes);
}

void blake3(const unsigned char* data, std::size_t size, unsigned char* digest) {
  std::memcpy(digest, subtree(data, size, 0, kRoot).data(), kDigestBytes);
}

}  // namespace p2pkv::index
