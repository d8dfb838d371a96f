// The simulator's event loop under virtual time, and the lifecycle of simulated processes.
#include <algorithm>

#include "node.hpp"

namespace p2pkv::sim {

Simulation::Simulation(const Options& options) : options_(options), random_(options.seed) {
  cuts_.assign(static_cast<std::size_t>(options_.nodes) * options_.nodes, false);
  cut_until_.assign(cuts_.size(), 0);
  for (std::uint32_t i = 0; i < options_.nodes; ++i) {
    auto node = std::make_unique<Node>();
    node->index = i;
    node->id = random_.bits() >> 1U | 1U;
    node->address = text_of("10.%u.%u.%u:7841", i >> 16U, i >> 8U & 255U, i & 255U);
    by_address_[node->address] = i;
    by_id_[node->id] = i;
    nodes_.push_back(std::move(node));
  }
  accounted_at_ = now_;
}

Simulation::~Simulation() = default;

// --- time

void Simulation::push(double at, std::uint32_t node, Kind kind, std::uint32_t what) {
  queue_.push({at, order_++, node, what, kind});
}

void Simulation::run(double seconds) {
  const double end = now_ + seconds;
  while (!queue_.empty() && queue_.top().at <= end && results.violations.size() < kViolationsMax) {
    const Event event = queue_.top();
    queue_.pop();
    now_ = event.at;
    ++results.events;
    trace_ = index::mix64(trace_ ^ (static_cast<std::uint64_t>(event.node) << 8U | static_cast<std::uint64_t>(event.kind)) ^
                          static_cast<std::uint64_t>(event.at * 1e9));
    handle(event);
  }
  now_ = end;
  account();
}

void Simulation::account() {
  results.pair_seconds += (now_ - accounted_at_) * healthy_ * (healthy_ > 0 ? healthy_ - 1 : 0);
  accounted_at_ = now_;
  healthy_ = 0;
  for (const auto& node : nodes_) healthy_ += node->up && node->stalled_until <= now_;
}

void Simulation::handle(const Event& event) {
  Node& node = *nodes_[event.node];
  switch (event.kind) {
    case Kind::kFrame:
    case Kind::kMessage:
      return arrive(event.node, event.what);
    case Kind::kTimer:
      if (!node.up || event.what != node.generation || event.at != node.armed) return;
      if (node.stalled_until > now_) return;  // resumed later
      return timer(node);
    case Kind::kStart:
      if (!node.up && event.what == node.generation) start(event.node);
      return;
    case Kind::kResume:
      if (!node.up || event.what != node.generation || node.stalled_until > now_) return;
      account();
      node.disturbed_at = now_;
      if (random_.unit() < 0.5) timer(node);
      drain(node);
      return timer(node);
  }
}

void Simulation::arm(Node& node) {
  const double at = std::max(node.core->next_timer(), now_);
  if (at == node.armed) return;
  node.armed = at;
  push(at, node.index, Kind::kTimer, node.generation);
}

void Simulation::timer(Node& node) {
  node.armed = gossip::kNever;
  Gossip& core = *node.core;
  if (core.flush_due(now_) && !node.leaving) {
    if (options_.changes_per_s > 0 && now_ > node.wrote_at) {
      node.owed += (now_ - node.wrote_at) * options_.changes_per_s;
      const double since = node.wrote_at;
      const auto count = static_cast<std::uint32_t>(node.owed);
      node.owed -= count;
      const std::size_t before = node.pending.size();
      write(node.index, count, true);
      for (std::size_t i = before; i < node.pending.size(); ++i)
        node.pending[i].born = static_cast<float>(random_.within(since, now_) - 1'000.0);
    }
    node.wrote_at = now_;
    for (std::size_t from = 0; from < node.pending.size(); from += gossip::kKeysPerDelta) {
      std::array<std::vector<std::uint64_t>, gossip::kTiers> keys;
      History& history = *node.history;
      History::Batch batch;
      const std::size_t to = std::min(node.pending.size(), from + gossip::kKeysPerDelta);
      for (std::size_t i = from; i < to; ++i) {
        const auto& change = node.pending[i];
        keys[change.tier].push_back(change.key);
        history.changes.emplace_back(change.key, change.tier);
        if (measuring_) batch.born.push_back(change.born);
      }
      for (std::uint32_t tier = 0; tier < gossip::kTiers; ++tier)
        node.own->apply(0, keys[tier].data(), keys[tier].size(), tier);
      ++node.seq;
      history.checksums.push_back(node.own->checksum(0));
      history.ends.push_back(history.changes.size());
      if (measuring_)
        for (const auto& other : nodes_) batch.left += other->up && other->index != node.index;
      history.batches.push_back(std::move(batch));
      core.publish(node.seq, node.own->checksum(0), keys);
    }
    node.pending.clear();
    node.pending_at.clear();
  }
  core.on_timer(now_);
  drain(node);
  if (options_.whole_sets) check_dead(node);
}

/// Checks that no dead member stays visible longer than the doubled silence timeout (rule 7) plus the stall grace period.
void Simulation::check_dead(Node& node) {
  const double longest = 2 * node.core->silence_s() + 2.0;
  if (now_ - std::max(node.disturbed_at, node.started_at) < longest) return;
  for (const std::uint32_t slot : node.core->slots()) {
    const gossip::Member& member = *node.core->member_at(slot);
    if (member.hidden) continue;
    const auto found = histories_.find(member.incarnation);
    if (found != histories_.end() && found->second->ended_at + longest < now_)
      violation(text_of("node %u still treats node %u as alive %.1f s after it died", node.index, by_id_.at(member.incarnation.node),
                        now_ - found->second->ended_at));
  }
}

/// Delivers the packets queued in a node's socket, processes its core's output, and rearms its timer.
void Simulation::drain(Node& node) {
  Gossip& core = *node.core;
  std::vector<std::uint32_t> waiting;
  waiting.swap(node.socket);
  for (const std::uint32_t flight : waiting) {
    if (node.up) deliver(node, flights_[flight]);
    release(flight);
  }
  const auto frames = std::move(core.frames);
  const auto messages = std::move(core.messages);
  const auto events = std::move(core.events);
  core.frames.clear();
  core.messages.clear();
  core.events.clear();
  for (const auto& frame : frames) send_frame(node, frame);
  for (const auto& message : messages) send_message(node, message);
  for (const auto& event : events) {
    if (event.slot != 0) observe(node, event.slot);
    on_core_event(node, event);
  }
  if (node.up) arm(node);
}

// --- processes

void Simulation::begin(std::uint32_t i, std::uint32_t epoch) {
  Node& node = *nodes_[i];
  if (node.history != nullptr) node.history->ended_at = std::min(node.history->ended_at, now_);
  node.epoch = epoch;
  const Incarnation incarnation{node.id, epoch, random_.bits() | 1U};
  auto& history = histories_[incarnation];
  history = std::make_unique<History>();
  node.history = history.get();
  node.counter = 0;
  node.seq = 0;
  node.own->remove(0);
  node.pending.clear();
  node.pending_at.clear();
  for (const auto& [key, tier] : node.keys) node.pending.push_back({key, tier, static_cast<float>(now_ - 1'000.0)});
  node.wrote_at = now_;
  if (node.core) {  // the running process switches to the new incarnation
    node.core->restart(now_, incarnation);
  } else {
    node.core = std::make_unique<Gossip>(options_.settings, incarnation, *node.entries, *node.own, random_.bits());
    node.core->start(now_, node.address);
    node.core->set_card(now_, 1, options_.long_cards && i % 2 == 0 ? std::string(5'000, 'c') : "card", "bare");
    std::vector<std::string> seeds;
    for (std::uint32_t s = 0; s < std::min(options_.seeds, options_.nodes); ++s) seeds.push_back(nodes_[s]->address);
    node.core->on_seeds(now_, 0, seeds);
  }
}

void Simulation::start(std::uint32_t i) {
  Node& node = *nodes_[i];
  if (node.up) return;
  account();
  node.up = true;
  node.leaving = false;
  node.disturbed_at = node.started_at = now_;
  node.stalled_until = 0;
  ++node.generation;
  const std::size_t slots = options_.settings.members_max + 1;
  node.core.reset();
  node.windows.clear();
  node.received.clear();
  node.messages_until.clear();
  node.seen.assign(slots, 0);
  node.keys.clear();
  if (options_.whole_sets) {
    node.whole = std::make_unique<WholeSets>(slots);
    node.own_whole = std::make_unique<WholeSets>(1);
    node.entries = node.whole.get();
    node.own = node.own_whole.get();
  } else {
    const auto list = [this](const History& history, std::uint64_t seq, std::vector<std::uint64_t>(&by_tier)[4]) {
      Set set;
      for (std::size_t at = 0; at < history.ends[seq]; ++at) {
        const auto& [key, tier] = history.changes[at];
        if (tier == 0)
          set.erase(key);
        else
          set[key] = tier;
      }
      for (const auto& [key, tier] : set) by_tier[tier - 1].push_back(key);
    };
    Node* self = &node;
    node.sums = std::make_unique<SumSets>(slots, [this, self, list](std::uint32_t slot, std::vector<std::uint64_t>(&out)[4]) {
      const gossip::Member* member = self->core->member_at(slot);
      list(*histories_.at(member->incarnation), member->replica.seq(), out);
    });
    node.own_sums = std::make_unique<SumSets>(1, [self, list](std::uint32_t, std::vector<std::uint64_t>(&out)[4]) {
      list(*self->history, self->seq, out);
    });
    node.entries = node.sums.get();
    node.own = node.own_sums.get();
  }
  begin(i, node.epoch + 1);
  account();
  drain(node);
}

void Simulation::restore(std::uint32_t i) {
  Node& node = *nodes_[i];
  if (node.up) crash(i);
  node.epoch = node.epoch >= 2 ? node.epoch - 2 : 0;  // start() adds one
  start(i);
}

void Simulation::crash(std::uint32_t i) {
  Node& node = *nodes_[i];
  if (!node.up) return;
  account();
  node.up = false;
  node.history->ended_at = now_;
  node.crashed_at = node.last_hidden = now_;
  ++node.generation;
  for (const std::uint32_t flight : node.socket) release(flight);
  node.socket.clear();
  account();
}

void Simulation::leave(std::uint32_t i) {
  Node& node = *nodes_[i];
  if (!node.up || node.leaving) return;
  node.leaving = true;
  node.core->leave(now_);
  drain(node);
}

void Simulation::stall(std::uint32_t i, double seconds) {
  Node& node = *nodes_[i];
  if (!node.up) return;
  account();
  node.stalled_until = std::max(node.stalled_until, now_ + seconds);
  node.disturbed_at = now_;
  push(node.stalled_until, i, Kind::kResume, node.generation);
  account();
}

void Simulation::cut(std::uint32_t from, std::uint32_t to) {
  cuts_[static_cast<std::size_t>(from) * options_.nodes + to] = any_cut_ = true;
}

void Simulation::heal() {
  for (std::size_t pair = 0; pair < cuts_.size(); ++pair)
    if (cuts_[pair]) cut_until_[pair] = now_;
  cuts_.assign(cuts_.size(), false);
  any_cut_ = false;
}

void Simulation::write(std::uint32_t i, std::uint32_t changes, bool removals) {
  Node& node = *nodes_[i];
  if (!node.up || node.leaving) return;
  const auto born = static_cast<float>(now_ - 1'000.0);
  const auto change = [&](std::uint64_t key, std::uint32_t tier) {
    const auto [at, added] = node.pending_at.try_emplace(key, node.pending.size());
    if (added)
      node.pending.push_back({key, tier, born});
    else
      node.pending[at->second].tier = tier;
  };
  for (std::uint32_t n = 0; n < changes; ++n) {
    const bool old = removals && !node.keys.empty() && random_.unit() < 0.5;
    if (!old) {
      const auto tier = static_cast<std::uint32_t>(1 + random_.below(4));
      const std::uint64_t key = random_.bits() << 3U | tier;
      node.keys.emplace_back(key, tier);
      change(key, tier);
      continue;
    }
    const std::size_t which = random_.below(node.keys.size());
    auto& [key, tier] = node.keys[which];
    // Change only published keys. The real ownership log cancels an unpublished insertion instead of removing it.
    if (!options_.whole_sets && node.pending_at.contains(key)) continue;
    if (options_.whole_sets && random_.unit() < 0.3) {
      tier = static_cast<std::uint32_t>(1 + random_.below(4));
      change(key, tier);
      continue;
    }
    change(key, 0);
    node.keys[which] = node.keys.back();
    node.keys.pop_back();
  }
}

}  // namespace p2pkv::sim
