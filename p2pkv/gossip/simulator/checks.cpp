// The invariants that the simulator checks after every event, and its measurements.
#include <algorithm>

#include "node.hpp"

namespace p2pkv::sim {

namespace {

constexpr double kSettleS = 2.0;  // after a start or a stall, before a node counts as healthy

}  // namespace

void Simulation::violation(const std::string& text) {
  if (results.violations.size() < kViolationsMax)
    results.violations.push_back(text_of("at %.3f s: ", now_ - 1'000.0) + text);
}

Simulation::Node* Simulation::owner_of(NodeId id) const {
  const auto found = by_id_.find(id);
  return found == by_id_.end() ? nullptr : nodes_[found->second].get();
}

bool Simulation::healthy_pair(const Node& reader, const Node& owner) const {
  const double before = now_ - options_.settings.silence_s - kSettleS;
  if (!reader.up || !owner.up || owner.leaving || owner.stalled_until > now_ || owner.disturbed_at > before) return false;
  const std::size_t pair = static_cast<std::size_t>(owner.index) * options_.nodes + reader.index;
  return !cuts_[pair] && cut_until_[pair] <= before;
}

/// Checks invariant A of docs/algorithm.md: a visible replica at (incarnation, seq) equals the owner's set at that point.
void Simulation::check(Node& node, std::uint32_t slot) {
  const gossip::Member* member = node.core->member_at(slot);
  if (member == nullptr) return;
  ++results.checks;
  if (member->state == gossip::State::kAlive && member->hidden) violation("a live member's entries are hidden");
  if (node.core->address_of(member->contact).empty()) violation("a member has no address");
  if (!member->hidden && (!member->has_card || member->card == "bare")) violation("a member is visible without its full metadata");
  if (!member->hidden && member->verified_at == -gossip::kNever) violation("a member is visible, but its replica was never verified");
  if (options_.whole_sets && node.whole->hidden(slot) != member->hidden) violation("the member table and the index disagree on visibility");
  if (member->hidden) return;
  const auto found = histories_.find(member->incarnation);
  if (found == histories_.end()) return violation("a visible member's incarnation never existed");
  const History& history = *found->second;
  if (history.ended_at < node.started_at)
    return violation(text_of("node %u admitted an incarnation of node %u that ended before the former started", node.index,
                             by_id_.at(member->incarnation.node)));
  const std::uint64_t seq = member->replica.seq();
  if (seq >= history.checksums.size()) return violation("a replica is at a sequence number that its owner never published");
  if (node.entries->checksum(slot) != history.checksums[seq])
    violation(text_of("node %u has a wrong replica of node %u at sequence number %llu", node.index, by_id_.at(member->incarnation.node),
                      static_cast<unsigned long long>(seq)));
}

/// Checks a replica after an event, and records which of the owner's changes have become visible.
void Simulation::observe(Node& node, std::uint32_t slot) {
  if (!node.core) return;
  check(node, slot);
  const gossip::Member* member = node.core->member_at(slot);
  if (member == nullptr) {
    node.seen[slot] = 0;
    return;
  }
  const std::uint64_t seq = member->replica.seq();
  if (seq < node.seen[slot]) node.seen[slot] = 0;
  if (seq == node.seen[slot] || member->hidden) return;
  const auto found = histories_.find(member->incarnation);
  if (found == histories_.end()) return;
  History& history = *found->second;
  for (std::uint64_t s = node.seen[slot] + 1; s <= seq && s < history.batches.size(); ++s) {
    results.useful_bytes += (history.ends[s] - history.ends[s - 1]) * 8;
    History::Batch& batch = history.batches[s];
    if (batch.left == 0 || --batch.left != 0) continue;
    for (const float born : batch.born) results.visible_ms.push_back(static_cast<float>((now_ - 1'000.0 - born) * 1e3));
    batch.born = {};
  }
  node.seen[slot] = seq;
}

void Simulation::on_core_event(Node& node, const gossip::Event& event) {
  using What = gossip::Event::Kind;
  if (event.kind >= What::kWarning) return;  // only a log message
  trace_ = index::mix64(trace_ ^ event.node ^ static_cast<std::uint64_t>(event.kind));
  switch (event.kind) {
    case What::kHidden: {
      Node* owner = owner_of(event.node);
      if (owner == nullptr) return;
      owner->last_hidden = now_;
      if (event.text.starts_with("no heartbeat")) ++results.marks;
      const gossip::Member* member = node.core->member_at(event.slot);
      const bool same = event.slot == 0 || member == nullptr || member->incarnation == owner->core->incarnation();
      if (same && healthy_pair(node, *owner) && !event.text.starts_with("its ") && event.text != "left" &&
          event.text != "forgotten") {
        ++results.false_marks;
        if (calm_ || options_.whole_sets)
          violation(text_of("node %u marked healthy node %u as unreachable: ", node.index, owner->index) + event.text);
      }
      return;
    }
    case What::kRenew:
      begin(node.index, static_cast<std::uint32_t>(event.number) + 1);
      return drain(node);
    case What::kMet:
    case What::kRenewed:
    case What::kPurged:
      node.seen[event.slot] = 0;
      return;
    default:
      return;
  }
}

bool Simulation::converged(std::string* why) const {
  const auto no = [&](const std::string& text) {
    if (why != nullptr) *why = text;
    return false;
  };
  std::size_t up = 0;
  for (const auto& node : nodes_) up += node->up && !node->leaving;
  for (const auto& reader : nodes_) {
    if (!reader->up || reader->leaving) continue;
    if (reader->core->alive() != up - 1)
      return no(text_of("node %u sees only %zu of %zu peers as alive", reader->index, reader->core->alive(), up - 1));
    for (const auto& owner : nodes_) {
      if (!owner->up || owner->leaving || owner == reader) continue;
      const gossip::Member* member = reader->core->member(owner->id);
      if (member == nullptr || member->hidden || !(member->incarnation == owner->core->incarnation()) ||
          member->replica.seq() != owner->seq)
        return no(text_of("node %u has replicated node %u up to sequence number %llu, not %llu", reader->index, owner->index,
                          static_cast<unsigned long long>(member ? member->replica.seq() : 0),
                          static_cast<unsigned long long>(owner->seq)));
      if (reader->entries->checksum(reader->core->slot_of(owner->id)) != owner->own->checksum(0))
        return no(text_of("node %u has a replica of node %u with the wrong checksum", reader->index, owner->index));
      if (options_.whole_sets && reader->whole->set(reader->core->slot_of(owner->id)) != owner->own_whole->set(0))
        return no(text_of("node %u has a replica of node %u with the right checksum but wrong entries", reader->index, owner->index));
    }
  }
  return true;
}

gossip::Counts Simulation::counts() const {
  gossip::Counts all;
  for (const auto& node : nodes_) {
    if (!node->core) continue;
#define X(name) all.name += node->core->counts.name;
    P2PKV_GOSSIP_COUNTS(X)
#undef X
  }
  return all;
}

double Simulation::known_after(std::uint32_t i) const {
  const Node& dead = *nodes_[i];
  for (const auto& node : nodes_) {
    const gossip::Member* member = node->up ? node->core->member(dead.id) : nullptr;
    if (member != nullptr && !member->hidden) return -1;
  }
  return dead.last_hidden - dead.crashed_at;
}

std::uint32_t Simulation::shown_by(std::uint32_t i) const {
  std::uint32_t count = 0;
  for (const auto& node : nodes_) {
    const gossip::Member* member = node->up && node->index != i ? node->core->member(nodes_[i]->id) : nullptr;
    count += member != nullptr && !member->hidden;
  }
  return count;
}

std::vector<std::size_t> Simulation::alive_by_node() const {
  std::vector<std::size_t> out;
  for (const auto& node : nodes_) out.push_back(node->up ? node->core->alive() : 0);
  return out;
}

}  // namespace p2pkv::sim
