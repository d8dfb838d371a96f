// An incarnation is one run of a node. The epoch increases at every start. The instance is random, and distinguishes two
// processes that claim the same node id and epoch.
#pragma once

#include <cstddef>
#include <cstdint>

namespace p2pkv::gossip {

using NodeId = std::uint64_t;

struct Incarnation {
  NodeId node = 0;
  std::uint32_t epoch = 0;
  std::uint64_t instance = 0;

  bool operator==(const Incarnation&) const = default;
  static void fields(auto& io, auto& incarnation) { io(incarnation.node, incarnation.epoch, incarnation.instance); }
};

/// Returns the 32-bit abbreviation of a node id that tips use.
inline std::uint32_t tip_tag(NodeId node) { return static_cast<std::uint32_t>(node ^ (node >> 32U)); }

struct IncarnationHash {
  std::size_t operator()(const Incarnation& one) const {
    return one.node * 0x9E3779B97F4A7C15ULL ^ one.instance ^ (static_cast<std::uint64_t>(one.epoch) << 32U);
  }
};

}  // namespace p2pkv::gossip
