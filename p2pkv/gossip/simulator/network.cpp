// The simulated network: loss, duplication, delay and corruption, and delivery to the nodes.
#include <algorithm>

#include "node.hpp"

namespace p2pkv::sim {

using gossip::Type;

namespace {

constexpr double kBitsPerS = 10e9;  // NIC bandwidth
constexpr std::size_t kSocketFrames = 4'096;  // frames that a stalled process's socket can buffer

}  // namespace

double Simulation::latency() {
  return options_.latency_s * random_.within(0.5, 1.5) * (random_.unit() < options_.late ? 10.0 : 1.0);
}

std::uint32_t Simulation::new_packet(Payload payload, Node& node, bool message) {
  std::uint32_t id;
  if (free_flights_.empty()) {
    id = static_cast<std::uint32_t>(flights_.size());
    flights_.emplace_back();
  } else {
    id = free_flights_.back();
    free_flights_.pop_back();
  }
  flights_[id] = {std::move(payload), node.core->incarnation(), node.index, 0, 1, message};
  return id;
}

void Simulation::release(std::uint32_t flight) {
  if (--flights_[flight].uses != 0) return;
  flights_[flight].payload.reset();
  free_flights_.push_back(flight);
}

std::uint32_t Simulation::node_at(const std::string& address) const {
  const auto found = by_address_.find(address);
  return found == by_address_.end() ? options_.nodes : found->second;
}

bool Simulation::is_cut(std::uint32_t from, std::uint32_t to) const {
  return any_cut_ && cuts_[static_cast<std::size_t>(from) * options_.nodes + to];
}

void Simulation::send_frame(Node& node, const gossip::FrameOut& out) {
  const bool relay = gossip::type_of(*out.payload) == Type::kRelay;
  const Payload payload = relay && random_.unit() < options_.tampered ? tamper(out.payload) : out.payload;
  if (payload->size() > gossip::kFrameBytesMax) violation(text_of("a frame of %zu bytes exceeds the size limit", payload->size()));
  const std::uint32_t id = new_packet(payload, node, false);
  flights_[id].counter = node.counter++;
  for (const gossip::ContactId to : *out.to) {
    const std::uint32_t target = node_at(node.core->address_of(to));
    if (target == options_.nodes) continue;
    if (is_cut(node.index, target) || random_.unit() < options_.loss ||
        (options_.corrupt > 0 && random_.unit() < options_.corrupt))
      continue;
    const int copies = options_.doubled > 0 && random_.unit() < options_.doubled ? 2 : 1;
    for (int copy = 0; copy < copies; ++copy) {
      ++flights_[id].uses;
      push(now_ + latency(), target, Kind::kFrame, id);
    }
  }
  if (options_.recorded > 0 && !calm_ && random_.unit() < 0.2) {
    if (recorded_.size() < options_.recorded) {
      ++flights_[id].uses;
      recorded_.push_back(id);
    } else if (random_.unit() < 0.2) {
      const std::size_t which = random_.below(recorded_.size());
      release(recorded_[which]);
      recorded_.erase(recorded_.begin() + static_cast<std::ptrdiff_t>(which));
    }
  }
  release(id);
}

void Simulation::send_message(Node& node, const gossip::MessageOut& out) {
  const std::uint32_t target = node_at(node.core->address_of(out.to));
  if (target == options_.nodes || is_cut(node.index, target) || is_cut(target, node.index)) return;
  const bool snapshot = gossip::type_of(*out.payload) == Type::kSnapshot;
  const std::uint32_t id = new_packet(snapshot && random_.unit() < options_.tampered ? tamper(out.payload) : out.payload, node, true);
  node.nic_free_at = std::max(node.nic_free_at, now_) + static_cast<double>(out.payload->size()) * 8 / kBitsPerS;
  double at = node.nic_free_at + 2 * latency();
  if (random_.unit() < std::min(0.5, 3 * options_.loss)) at += random_.within(0.02, 0.3);  // TCP retransmission
  double& before = node.messages_until[target];
  before = at = std::max(at, before);
  push(at, target, Kind::kMessage, id);
}

void Simulation::arrive(std::uint32_t to, std::uint32_t flight) {
  Node& node = *nodes_[to];
  if (!node.up || is_cut(flights_[flight].source, to)) {
    release(flight);
    return;
  }
  if (node.stalled_until > now_) {
    if (node.socket.size() >= kSocketFrames && !flights_[flight].message) return release(flight);
    return node.socket.push_back(flight);
  }
  deliver(node, flights_[flight]);
  release(flight);
  drain(node);
}

void Simulation::deliver(Node& node, const Packet& flight) {
  const std::size_t bytes = flight.payload->size();
  const Incarnation from = flight.from;  // copied because flights_ may be reallocated
  const Payload payload = flight.payload;
  if (flight.message) {
    results.message_bytes += bytes;
    node.core->on_message(now_, from, payload);
  } else {
    ++results.frames;
    results.frame_bytes += bytes + gossip::kSealBytes;
    if (options_.whole_sets) {
      auto& window = node.windows[from];
      if (!window.fresh(flight.counter)) return;
      window.use(flight.counter);
      if (options_.recorded > 0) node.received[from].insert(flight.counter);
    }
    node.core->on_frame(now_, from, nodes_[flight.source]->address, payload);
  }
  if (options_.whole_sets) {
    for (const std::uint32_t slot : node.core->slots()) observe(node, slot);
  } else if (const std::uint32_t slot = node.core->slot_of(from.node); slot != 0) {
    // A replica that has not advanced needs no new check.
    if (node.core->member_at(slot)->replica.seq() != node.seen[slot]) observe(node, slot);
    const auto type = gossip::type_of(*payload);
    if (type == Type::kRelay || type == Type::kSnapshot) {
      NodeId owner;
      std::memcpy(&owner, payload->data() + 1, sizeof owner);
      if (const std::uint32_t owner_slot = node.core->slot_of(owner); owner_slot != 0) observe(node, owner_slot);
    }
  }
}

Payload Simulation::tamper(const Payload& payload) {
  auto text = std::make_shared<std::string>(*payload);
  gossip::Snapshot part;
  if (gossip::type_of(*payload) == Type::kSnapshot && gossip::decode(*payload, part)) {
    std::size_t keys = 0;
    for (const auto& group : part.keys) keys += group.count;
    if (keys == 0) return payload;
    (*text)[text->size() - 1 - random_.below(8)] ^= static_cast<char>(1U << random_.below(8));
    if (part.parts == 1 && random_.unit() < 0.5) {  // also forge a matching checksum
      gossip::decode(*text, part);
      part.checksum = 0;
      for (std::uint32_t tier = 1; tier < gossip::kTiers; ++tier)
        for (std::size_t i = 0; i < part.keys[tier].count; ++i)
          part.checksum ^= index::entry_checksum(index::Keys(part.keys[tier].data, part.keys[tier].count)[i], tier);
      return gossip::encode(part);
    }
    return text;
  }
  (*text)[text->size() - 1 - random_.below(8)] ^= static_cast<char>(1U << random_.below(8));
  return text;
}

}  // namespace p2pkv::sim
