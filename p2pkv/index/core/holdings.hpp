// The blocks of one chain that each node holds, including those inferred from a sample (docs/algorithm.md).
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "prefix_index.hpp"

namespace p2pkv::index {

/// A copy of the visible entries of one chain, extended by inference: an announced key implies the keys before it, back
/// to the nearest one that its node would have announced. The queries have the results of PrefixIndex's.
class Holdings {
 public:
  static constexpr std::int64_t kAllNodes = -1;

  /// Looks up `keys`, which must be in prompt order, for one node or for all.
  Holdings(const PrefixIndex& index, const Keys& keys, std::int64_t only = kAllNodes);

  std::vector<Row> match(bool beyond) const;
  std::vector<std::uint32_t> holders(std::int64_t limit, std::int64_t start) const;
  std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> presence() const;
  void contains_any(unsigned char* out) const;
  std::size_t reach() const;

 private:
  struct Held {
    std::uint32_t node;
    Sampler sampler;
    std::uint8_t fastest_sampled;
    std::vector<std::uint8_t> tiers;  // by position, 0 if not held; ends at the last announced key
  };

  void copy_entries(const Keys& keys, std::int64_t only);
  void infer(const Keys& keys);

  const PrefixIndex& index_;
  std::size_t length_;
  std::vector<Held> held_;  // sorted by node
};

}  // namespace p2pkv::index
