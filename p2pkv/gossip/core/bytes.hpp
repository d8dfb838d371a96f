// Little-endian serialization. A message's fields() lists its fields once, for both writing and reading.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

namespace p2pkv::gossip {

static_assert(std::endian::native == std::endian::little, "fields are copied as they are");

/// The immutable, shared bytes of a frame or message.
using Payload = std::shared_ptr<const std::string>;

/// A string that is encoded with a `Length` prefix. After decoding, it points into the input bytes.
template <typename Length>
struct Text : std::string_view {
  Text() = default;
  Text(const auto& text) : std::string_view(text) {}
};

class Writer {
 public:
  void operator()(const auto&... fields) { (put(fields), ...); }
  /// Writes two flags as one byte.
  void flags(bool first, bool second) { put(static_cast<std::uint8_t>(first | second << 1)); }
  void raw(const void* data, std::size_t size) { out_.append(static_cast<const char*>(data), size); }
  Payload done() { return std::make_shared<const std::string>(std::move(out_)); }

 private:
  template <typename T>
  void put(const T& value) {
    if constexpr (std::is_arithmetic_v<T> || std::is_enum_v<T>)
      raw(&value, sizeof value);
    else
      T::fields(*this, value);
  }
  template <typename Length>
  void put(const Text<Length>& text) {
    put(static_cast<Length>(text.size()));
    raw(text.data(), text.size());
  }
  template <typename T>
  void put(const std::vector<T>& all) {
    put(static_cast<std::uint32_t>(all.size()));
    for (const T& one : all) put(one);
  }

  std::string out_;
};

/// A bounds-checked decoder. Reading past the end sets a failure flag that stays set.
class Reader {
 public:
  /// Maximum number of items in a list in a message.
  static constexpr std::size_t kListMax = 4'096;

  explicit Reader(std::string_view bytes) : left_(bytes) {}

  void operator()(auto&... fields) { (get(fields), ...); }
  void flags(bool& first, bool& second) {
    std::uint8_t both = 0;
    get(both);
    first = (both & 1U) != 0;
    second = (both & 2U) != 0;
  }
  /// Consumes and returns the next `size` bytes, or fails and returns null if too few remain.
  const char* raw(std::size_t size) {
    if (failed_ || left_.size() < size) {
      failed_ = true;
      return nullptr;
    }
    const char* from = left_.data();
    left_.remove_prefix(size);
    return from;
  }
  void fail() { failed_ = true; }
  std::string_view left() const { return left_; }
  bool failed() const { return failed_; }
  /// Returns whether decoding succeeded and consumed the whole input.
  bool ended() const { return !failed_ && left_.empty(); }

 private:
  template <typename T>
  void get(T& value) {
    if constexpr (std::is_arithmetic_v<T>) {
      const void* from = raw(sizeof value);
      if (from != nullptr) std::memcpy(&value, from, sizeof value);
    } else {
      T::fields(*this, value);
    }
  }
  template <typename Length>
  void get(Text<Length>& text) {
    Length size = 0;
    get(size);
    const char* from = raw(size);
    text = from == nullptr ? std::string_view{} : std::string_view{from, size};
  }
  template <typename T>
  void get(std::vector<T>& all) {
    std::uint32_t count = 0;
    get(count);
    if (count > kListMax) fail();
    all.resize(failed_ ? 0 : count);
    for (T& one : all) get(one);
  }

  std::string_view left_;
  bool failed_ = false;
};

}  // namespace p2pkv::gossip
