#include "token_chain.hpp"

#include <algorithm>
#include <cstring>
#include <vector>

#include "blake.hpp"
#include "index_key.hpp"
#include "keys.hpp"
#include "sha256.hpp"

namespace p2pkv::index {
namespace {

constexpr std::size_t kDigestBytes = 32;

/// `encode` turns a pointer to a token into the word that is hashed for it.
template <typename Encode, typename Hash>
std::string digest_chain(const std::uint32_t* tokens, std::size_t blocks, std::size_t block, std::string_view parent,
                         Encode encode, Hash hash) {
  if (blocks == 0) return {};
  std::string digests(blocks * kDigestBytes, '\0');
  std::vector<unsigned char> input(std::max(parent.size(), kDigestBytes) + block * sizeof encode(tokens) + kShaSpare);
  for (std::size_t i = 0; i < blocks; ++i) {
    unsigned char* at = std::copy(parent.begin(), parent.end(), input.data());
    for (const std::uint32_t* end = tokens + block; tokens != end; ++tokens) {
      const auto word = encode(tokens);
      std::memcpy(at, &word, sizeof word);
      at += sizeof word;
    }
    char* const digest = digests.data() + i * kDigestBytes;
    hash(input.data(), static_cast<std::size_t>(at - input.data()), reinterpret_cast<unsigned char*>(digest));
    parent = {digest, kDigestBytes};
  }
  return digests;
}

/// CPython's hash of a tuple (3.8 and later), from the hashes of its items.
class TupleHash {
 public:
  void add(std::uint64_t item) {
    state_ += item * kPrime2;
    state_ = (state_ << 31U | state_ >> 33U) * kPrime1;
    ++items_;
  }
  std::uint64_t value() const {
    const std::uint64_t hash = state_ + (items_ ^ kPrime5 ^ 3527539U);
    return hash == ~std::uint64_t{0} ? 1546275796U : hash;
  }

 private:
  static constexpr std::uint64_t kPrime1 = 11400714785074694791U, kPrime2 = 14029467366897019727U,
                                 kPrime5 = 2870177450012600261U;
  std::uint64_t state_ = kPrime5, items_ = 0;
};

/// CPython's hash of a signed 64-bit integer.
std::uint64_t int_hash(std::uint64_t bits) {
  const std::int64_t hash = static_cast<std::int64_t>(bits) % ((std::int64_t{1} << 61) - 1);
  return static_cast<std::uint64_t>(hash == -1 ? -2 : hash);
}

std::string builtin_chain(const std::uint32_t* tokens, std::size_t blocks, std::size_t block, std::string_view root) {
  std::uint64_t big_endian;
  if (root.size() != sizeof big_endian) throw Invalid("the root of a builtin hash chain must have 8 bytes");
  std::memcpy(&big_endian, root.data(), sizeof big_endian);
  std::string hashes(blocks * sizeof big_endian, '\0');
  for (std::size_t i = 0; i < blocks; ++i) {
    TupleHash inner, outer;
    for (const std::uint32_t* end = tokens + block; tokens != end; ++tokens) inner.add(*tokens);
    outer.add(int_hash(__builtin_bswap64(big_endian)));
    outer.add(inner.value());
    outer.add(TupleHash().value());
    big_endian = __builtin_bswap64(outer.value());
    std::memcpy(hashes.data() + i * sizeof big_endian, &big_endian, sizeof big_endian);
  }
  return hashes;
}

}  // namespace

std::string token_chain(const std::uint32_t* tokens, std::size_t count, std::int64_t block_tokens,
                        std::string_view algorithm, std::string_view root) {
  if (block_tokens < 1) throw Invalid("block_tokens must be at least 1, not " + std::to_string(block_tokens));
  const auto block = static_cast<std::size_t>(block_tokens);
  using Token = const std::uint32_t*;
  if (algorithm == "sha256_u32") {
    return digest_chain(tokens, count / block, block, root, [](Token at) { return *at; }, sha256);
  }
  if (algorithm == "sha256_bigram") {
    const auto pair = [](Token at) { return at[0] | std::uint64_t{at[1]} << 32U; };
    return digest_chain(tokens, count == 0 ? 0 : (count - 1) / block, block, root, pair, sha256);
  }
  if (algorithm == "sha256_u64") {
    return digest_chain(tokens, count / block, block, root, [](Token at) { return std::uint64_t{*at}; }, sha256);
  }
  if (algorithm == "blake3") {
    return digest_chain(tokens, count / block, block, root, [](Token at) { return __builtin_bswap32(*at); }, blake3);
  }
  if (algorithm == "builtin") return builtin_chain(tokens, count / block, block, root);
  throw Invalid("unknown hash algorithm");
}

std::string hex_key_hashes(std::string_view digests) {
  std::string hashes(digests.size() / kDigestBytes * sizeof(std::uint64_t), '\0');
  for (std::size_t i = 0; i < digests.size() / kDigestBytes; ++i) {
    unsigned char hex[2 * kDigestBytes], key[kDigestBytes];
    for (std::size_t at = 0; at < kDigestBytes; ++at) {
      const auto byte = static_cast<unsigned char>(digests[i * kDigestBytes + at]);
      hex[2 * at] = static_cast<unsigned char>("0123456789abcdef"[byte >> 4U]);
      hex[2 * at + 1] = static_cast<unsigned char>("0123456789abcdef"[byte & 15U]);
    }
    blake2b_short(hex, sizeof hex, key);
    const std::uint64_t hash = index_hash(0, {reinterpret_cast<const char*>(key), sizeof key});
    std::memcpy(hashes.data() + i * sizeof hash, &hash, sizeof hash);
  }
  return hashes;
}

}  // namespace p2pkv::index
