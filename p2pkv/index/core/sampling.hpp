// The rule by which a node selects the keys that it announces. It is part of the wire protocol (docs/protocol.md).
#pragma once

#include <cstdint>

#include "keys.hpp"

namespace p2pkv::index {

/// Selects one key in `stride` on average. The keys selected by a stride include those of every larger stride.
class Sampler {
 public:
  Sampler() = default;
  explicit Sampler(double stride) : stride_(stride) {
    if (!(stride >= 1.0)) throw Invalid("the sampling stride must be at least 1");
    limit_ = static_cast<std::uint64_t>(static_cast<double>(kRanks) / stride);
  }

  /// Returns the number that decides whether a key is selected. Keys are mixed because clients may choose them.
  static std::uint32_t rank_of(Key key) { return static_cast<std::uint32_t>(mix64(key) >> 32U); }
  bool selects(std::uint32_t rank) const { return rank < limit_; }
  bool selects_all() const { return limit_ == kRanks; }
  double stride() const { return stride_; }

 private:
  static constexpr std::uint64_t kRanks = std::uint64_t{1} << 32U;
  std::uint64_t limit_ = kRanks;
  double stride_ = 1;
};

}  // namespace p2pkv::index
