// One simulated agent process, with its socket, NIC and ownership log.
#pragma once

#include <cstdio>
#include <unordered_set>

#include "simulation.hpp"

namespace p2pkv::sim {

std::string text_of(const char* format, auto... values) {
  char text[256];
  std::snprintf(text, sizeof text, format, values...);
  return text;
}

struct Simulation::Node {
  std::uint32_t index;
  NodeId id;
  std::string address;
  bool up = false;
  bool leaving = false;
  std::uint32_t epoch = 0;
  std::uint32_t generation = 0;
  double disturbed_at = -1e9;  // when it last started, stalled or resumed
  double started_at = 0;
  double stalled_until = 0;
  double crashed_at = 0;
  double last_hidden = 0;
  double armed = gossip::kNever;
  double nic_free_at = 0;  // when its NIC finishes sending the queued messages
  std::vector<std::uint32_t> socket;  // packets queued while it is stalled
  std::unique_ptr<WholeSets> whole, own_whole;
  std::unique_ptr<SumSets> sums, own_sums;
  index::Entries* entries = nullptr;
  index::Entries* own = nullptr;
  std::unique_ptr<Gossip> core;
  std::uint64_t counter = 0;  // its next frame counter
  std::unordered_map<Incarnation, gossip::ReplayWindow, gossip::IncarnationHash> windows;
  std::unordered_map<Incarnation, std::unordered_set<std::uint64_t>, gossip::IncarnationHash> received;  // frame counters received, for replays
  std::unordered_map<std::uint32_t, double> messages_until;
  History* history = nullptr;
  std::uint64_t seq = 0;
  std::vector<std::pair<std::uint64_t, std::uint32_t>> keys;  // published or about to be: key, tier
  struct Pending {
    std::uint64_t key;
    std::uint32_t tier;
    float born;
  };
  std::vector<Pending> pending;
  std::unordered_map<std::uint64_t, std::size_t> pending_at;
  double wrote_at = 0;
  double owed = 0;  // fractional change carried over to the next flush
  std::vector<std::uint64_t> seen;  // by slot
};

}  // namespace p2pkv::sim
