// The basic types of the index: keys and owners. docs/algorithm.md describes the overall design.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <stdexcept>

namespace p2pkv::index {

static_assert(std::endian::native == std::endian::little, "packed keys are little-endian on the wire and here");

using Key = std::uint64_t;

/// The namespace bit that marks block hashes as vLLM digests. Must equal p2pkv.types.SPACE_OF_DIGESTS.
inline constexpr std::uint64_t kSpaceOfDigests = 1;

/// A (node, tier) pair, encoded as node << 3 | tier so that owners sort by node.
using Owner = std::uint32_t;

inline constexpr std::uint32_t kTierBits = 3;
inline constexpr std::uint32_t kTierMask = (1U << kTierBits) - 1;
inline constexpr std::uint32_t kTierMax = 4;             // SHARED; 0 is GONE and is never stored
inline constexpr std::uint32_t kNodesLimit = 1U << 24U;  // 24 bits in a holder entry

inline constexpr std::uint32_t node_of(Owner owner) { return owner >> kTierBits; }
inline constexpr std::uint32_t tier_of(Owner owner) { return owner & kTierMask; }
inline constexpr Owner make_owner(std::uint32_t node, std::uint32_t tier) { return (node << kTierBits) | tier; }

/// splitmix64's step (Steele, Lea, Flood 2014); equal to p2pkv.types.mix64.
inline constexpr std::uint64_t mix64(std::uint64_t x) {
  x += 0x9E3779B97F4A7C15ULL;
  x = (x ^ (x >> 30U)) * 0xBF58476D1CE4E5B9ULL;
  x = (x ^ (x >> 27U)) * 0x94D049BB133111EBULL;
  return x ^ (x >> 31U);
}

/// Returns the value that one (key, tier) entry contributes, by XOR, to the checksum of its node's entries.
inline constexpr std::uint64_t entry_checksum(Key key, std::uint32_t tier) { return mix64(key ^ mix64(tier)); }

/// An invalid argument. Translated to p2pkv.errors.InvalidArgument in Python.
class Invalid : public std::invalid_argument {
 public:
  using std::invalid_argument::invalid_argument;
};

/// A borrowed array of little-endian u64 keys. It may be an unaligned slice of a frame, so reads use memcpy.
class Keys {
 public:
  Keys(const void* data, std::size_t size) : data_(static_cast<const unsigned char*>(data)), size_(size) {}
  std::size_t size() const { return size_; }
  Key operator[](std::size_t i) const {
    Key key;
    std::memcpy(&key, data_ + i * sizeof(Key), sizeof(Key));
    return key;
  }

  /// Returns the length of the common prefix of the keys from index `i` and `others`, up to `most`.
  std::uint32_t same_run(std::size_t i, const Key* others, std::uint32_t most) const {
    std::uint32_t n = 0;
    for (; n + 8 <= most; n += 8)
      if (std::memcmp(data_ + (i + n) * sizeof(Key), others + n, 8 * sizeof(Key)) != 0) break;
    while (n < most && (*this)[i + n] == others[n]) ++n;
    return n;
  }

 private:
  const unsigned char* data_;
  std::size_t size_;
};

}  // namespace p2pkv::index
