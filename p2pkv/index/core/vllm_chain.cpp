#include "vllm_chain.hpp"

#define XXH_INLINE_ALL
#include <algorithm>
#include <cstring>
#include <memory>
#include <string_view>
#include <utility>

#include "keys.hpp"
#include "sha256.hpp"
#include "xxhash.h"

namespace p2pkv::index {
namespace {

constexpr std::size_t kOverheadBytes = 128;  // upper bound on the serialization overhead: opcodes, lengths and frames

/// A buffer for one serialized block. The caller sizes it for the worst case, so writes are not bounds-checked.
class Bytes {
 public:
  explicit Bytes(std::size_t most) : data_(new unsigned char[most + kSpare]), at_(data_.get()) {}

  unsigned char* data() { return data_.get(); }
  std::size_t size() const { return static_cast<std::size_t>(at_ - data_.get()); }
  void clear() { at_ = data_.get(); }
  void put(unsigned char byte) { *at_++ = byte; }
  void put(std::string_view text) {
    std::memcpy(at_, text.data(), text.size());
    at_ += text.size();
  }
  /// Writes variable-length little-endian numbers. `encode` returns a number and its length. All 8 bytes are always
  /// stored, which takes one instruction and avoids an unpredictable branch on the length.
  template <typename Encode>
  void put_all(const std::uint32_t* ids, std::size_t count, Encode&& encode) {
    unsigned char* at = at_;  // a local copy, because the compiler must assume that the writes alias this object
    for (std::size_t i = 0; i < count; ++i) {
      const auto [value, bytes] = encode(ids[i]);
      std::memcpy(at, &value, sizeof value);
      at += bytes;
    }
    at_ = at;
  }
  void set(std::size_t at, std::uint64_t value) { std::memcpy(data_.get() + at, &value, sizeof value); }

 private:
  static constexpr std::size_t kSpare = std::max(sizeof(std::uint64_t), kShaSpare);

  std::unique_ptr<unsigned char[]> data_;
  unsigned char* at_;
};

/// Serializes (parent, (token, ...), extra) exactly as CPython's C pickler does with protocol 5.
class Pickled {
 public:
  static constexpr std::size_t kTokenBytesMax = 8;  // 7 bytes per token, plus a share of the next frame header
  Bytes out;

  explicit Pickled(std::size_t most) : out(most) {}

  void begin() {
    out.clear();
    out.put("\x80\x05");
    begin_frame();
  }
  void parent(std::string_view bytes) {
    out.put('C');
    out.put(static_cast<unsigned char>(bytes.size()));
    out.put(bytes);
    out.put(kMemoize);
    saved();
  }
  void parent(std::uint64_t number) {
    if (number >> 31U == 0) {
      const auto small = static_cast<std::uint32_t>(number);
      out.put_all(&small, 1, encoded);
      return;
    }
    const unsigned bytes = static_cast<unsigned>(64 - __builtin_clzll(number)) / 8 + 1;  // with room for the sign
    out.put(0x8a);
    out.put(static_cast<unsigned char>(bytes));
    for (unsigned i = 0; i < bytes; ++i, number >>= 8U) out.put(static_cast<unsigned char>(number));
  }
  void open(std::size_t items) {
    if (items > 3) out.put('(');
  }
  void tokens(const std::uint32_t* ids, std::size_t count) {
    while (count != 0) {  // write as many tokens at once as are certain to fit in the current frame
      const std::size_t room = (kFrameMost - (out.size() - frame_)) / kTokenBytesMax;
      const std::size_t some = std::clamp<std::size_t>(room, 1, count);
      out.put_all(ids, some, encoded);
      saved();
      ids += some;
      count -= some;
    }
  }
  void extra(std::string_view serialized) {
    out.put(serialized);
    saved();
  }
  void close(std::size_t items) {
    out.put(items > 3 ? 't' : static_cast<unsigned char>(0x84 + items));
    out.put(kMemoize);
    saved();
  }
  void end() {
    out.put(std::string_view("\x87\x94."));
    end_frame();
  }

 private:
  static constexpr unsigned char kMemoize = 0x94;
  static constexpr std::size_t kFrameMost = 64 << 10;

  static std::pair<std::uint64_t, std::size_t> encoded(std::uint32_t id) {
    if (id >> 31U != 0) return {std::uint64_t{id} << 16U | 0x058a, 7};
    const unsigned width = static_cast<unsigned>(id >= 1U << 8U) + static_cast<unsigned>(id >= 1U << 16U);
    return {"KMJ"[width] | std::uint64_t{id} << 8U, 1 + (std::size_t{1} << width)};
  }
  /// Called after each object. Ends the current frame if it has reached its target size.
  void saved() {
    if (out.size() - frame_ < kFrameMost) return;
    end_frame();
    begin_frame();
  }
  void begin_frame() {
    out.put(std::string_view("\x95\0\0\0\0\0\0\0\0", 9));
    frame_ = out.size();
  }
  void end_frame() { out.set(frame_ - sizeof(std::uint64_t), out.size() - frame_); }

  std::size_t frame_ = 0;  // offset of the open frame
};

/// Serializes (parent, (token, ...), extra) as canonical CBOR (RFC 8949).
class Cbor {
 public:
  static constexpr std::size_t kTokenBytesMax = 5;
  Bytes out;

  explicit Cbor(std::size_t most) : out(most) {}

  void begin() {
    out.clear();
    head(4, 3);
  }
  void parent(std::string_view bytes) {
    head(2, bytes.size());
    out.put(bytes);
  }
  void parent(std::uint64_t number) { head(0, number); }
  void open(std::size_t items) { head(4, items); }
  void tokens(const std::uint32_t* ids, std::size_t count) { out.put_all(ids, count, encoded); }
  void extra(std::string_view serialized) { out.put(serialized); }
  void close(std::size_t) {}
  void end() {}

 private:
  static std::pair<std::uint64_t, std::size_t> encoded(std::uint32_t id) {
    constexpr unsigned char kBytes[] = {0, 1, 2, 4};  // bytes after the initial byte
    const unsigned kind = static_cast<unsigned>(id >= 24) + static_cast<unsigned>(id >= 1U << 8U) +
                          static_cast<unsigned>(id >= 1U << 16U);
    const unsigned bytes = kBytes[kind];
    const std::uint64_t value = std::uint64_t{__builtin_bswap32(id)} >> (32 - 8 * bytes);
    return {kind == 0 ? id : (23 + kind) | value << 8U, 1 + bytes};
  }

  void head(unsigned major, std::uint64_t value) {
    const unsigned kind = major << 5U;
    if (value < 24) {
      out.put(static_cast<unsigned char>(kind | value));
      return;
    }
    const unsigned width = value < 1U << 8U ? 0 : value < 1U << 16U ? 1 : value < 1ULL << 32U ? 2 : 3;
    out.put(static_cast<unsigned char>(kind | (24 + width)));
    for (int shift = (8 << width) - 8; shift >= 0; shift -= 8) out.put(static_cast<unsigned char>(value >> shift));
  }
};

/// Writes the digest of a serialized block to `out`, which must be large enough.
void digest(Bytes& data, bool xxhash, char* out) {
  if (!xxhash) {
    sha256(data.data(), data.size(), reinterpret_cast<unsigned char*>(out));
    return;
  }
  xxh3_128(data.data(), data.size(), out);
}

template <typename Format>
std::string chain(const std::uint32_t* tokens, std::size_t count, std::size_t block, const VllmRecipe& recipe) {
  const std::size_t blocks = count < recipe.lookahead ? 0 : (count - recipe.lookahead) / block;
  if (blocks == 0) return {};
  const std::size_t length = recipe.xxhash ? 16 : 32;
  std::string hashes(blocks * length, '\0');
  const std::size_t extras = recipe.first_extra.size() + recipe.extra.size();
  Format data(kOverheadBytes + recipe.root.size() + length + extras + (block + recipe.lookahead) * Format::kTokenBytesMax);
  std::string_view parent = recipe.root;
  for (std::size_t i = 0; i < blocks; ++i, tokens += block) {
    data.begin();
    if (recipe.int_parent) {
      std::uint64_t first;
      std::memcpy(&first, parent.data(), sizeof first);
      data.parent(__builtin_bswap64(first));
    } else {
      data.parent(parent);
    }
    data.open(block);
    data.tokens(tokens, block);
    data.close(block);
    const std::string& extra = i == 0 ? recipe.first_extra : recipe.extra;
    if (recipe.lookahead == 0) {
      data.extra(extra);
    } else {  // (extra, *tokens after the block)
      data.open(1 + recipe.lookahead);
      data.extra(extra);
      data.tokens(tokens + block, recipe.lookahead);
      data.close(1 + recipe.lookahead);
    }
    data.end();
    char* const made = hashes.data() + i * length;
    digest(data.out, recipe.xxhash, made);
    parent = {made, length};
  }
  return hashes;
}

}  // namespace

void xxh3_128(const void* data, std::size_t size, char* out) {
  XXH128_canonical_t canonical;
  XXH128_canonicalFromHash(&canonical, XXH3_128bits(data, size));
  std::memcpy(out, canonical.digest, sizeof canonical.digest);
}

std::string vllm_chain(const std::uint32_t* tokens, std::size_t count, std::int64_t block_tokens, const VllmRecipe& recipe) {
  if (block_tokens < 1) throw Invalid("block_tokens must be at least 1, not " + std::to_string(block_tokens));
  if (recipe.int_parent && recipe.root.size() < 8) throw Invalid("an integer root must have 8 bytes");
  const auto block = static_cast<std::size_t>(block_tokens);
  return recipe.cbor ? chain<Cbor>(tokens, count, block, recipe) : chain<Pickled>(tokens, count, block, recipe);
}

}  // namespace p2pkv::index
