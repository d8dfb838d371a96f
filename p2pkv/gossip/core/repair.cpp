// Replication of members' logs: applying deltas, and repairing gaps with NACKs, snapshots and digests.
#include <algorithm>
#include <array>
#include <cmath>

#include "gossip.hpp"

namespace p2pkv::gossip {

namespace {

constexpr double kReorderS = 0.002;   // wait before the first NACK, in case frames were only reordered
constexpr double kNackRetryS = 0.008;  // minimum NACK retry interval; normally 2.5 round trips, growing by kNackGrowth
constexpr double kNackRetryMaxS = 0.040;
constexpr std::uint32_t kHintNacksMax = 4;
constexpr double kNackGrowth = 1.2;
constexpr std::uint32_t kNacksMax = 8;
constexpr std::uint64_t kNackSpan = 64;
constexpr std::uint64_t kRetransmitsMax = 32;
constexpr double kWantRetryS = 1.0;
constexpr std::size_t kBulkMin = 8;
constexpr std::size_t kBulkSources = 4;
constexpr std::size_t kServeBytes = 4U << 20U;       // snapshot bytes per WANT; the last set may exceed it
constexpr double kServeBytesPerS = 256.0 * (1U << 20U);
constexpr double kRefusedWaitS = 5.0;
constexpr std::size_t kRecentMax = 256;
constexpr std::uint32_t kRecentlySeenMs = 2'000;
constexpr double kHelloRetryS = 0.2;

}  // namespace

void Gossip::on_delta(double now, const Incarnation& from, std::string_view source, const Payload& payload) {
  const std::uint32_t slot = slot_for(from);
  if (slot == 0) return on_unknown_sender(now, from, source);
  Member& member = *members_[slot];
  if (member.state == State::kLeft) return;
  Delta delta;
  if (!decode(*payload, delta)) {
    ++counts.malformed;
    return;
  }
  member.last_heard = now;
  member.grace_until = 0;
  if (delta.load) member.load = *delta.load;
  if (delta.card != member.card_number || !member.has_card) request_card(now, slot);
  const std::uint64_t before = std::max(member.replica.seq(), member.replica.announced_seq());
  const Outcome outcome = member.replica.receive(delta, payload, true);
  apply_outcome(now, slot, outcome);
  if (delta.seq > before && delta.keys.count() != 0) {
    const Tip tip{tip_tag(from.node), static_cast<std::uint32_t>(delta.seq)};
    if (recent_.size() < kRecentMax)
      recent_.push_back(tip);
    else
      recent_[recent_at_++ % kRecentMax] = tip;
  }
  for (std::size_t i = 0; i < delta.tip_count; ++i) on_tip(now, delta.tips[i]);
}

/// Turns a plausible tip into a hint. Nodes up to 1.1.0 repeat tips about an owner's earlier incarnation indefinitely.
void Gossip::on_tip(double now, const Tip& tip) {
  const auto whose = slots_by_tag_.find(tip.owner);
  if (whose == slots_by_tag_.end()) return;
  const Member& owner = *members_[whose->second];
  const std::uint64_t reached = std::max(owner.replica.seq(), owner.replica.announced_seq());
  const std::uint32_t ahead = tip.seq - static_cast<std::uint32_t>(reached);  // wraps around if the tip is behind
  if (ahead > 0 && ahead <= kNackSpan && reached + ahead > owner.unanswered_hint) on_hint(now, whose->second, reached + ahead);
}

/// Schedules a repair after a second-hand report that a member's log has advanced beyond the local replica.
void Gossip::on_hint(double now, std::uint32_t slot, std::uint64_t seq) {
  Member& member = *members_[slot];
  if (seq <= member.hint || member.state == State::kLeft) return;
  ++counts.tips_new;
  member.hint = seq;
  if (member.repair_at == kNever) {
    member.nacks = 0;
    schedule_repair(slot, now + kReorderS);
  }
}

/// Updates a member's visibility and repair schedule after a message was applied to its replica.
void Gossip::apply_outcome(double now, std::uint32_t slot, const Outcome& outcome) {
  Member& member = *members_[slot];
  if (outcome.refused) {
    ++counts.snapshots_refused;
    member.refused_at = now;
  }
  if (outcome.full) {
    ++counts.over_quota;
    log_error("dropped a peer's index entries: they exceed the per-peer limit or peer.index_budget");
    entries_.replace(slot, {});
  }
  if (outcome.diverged) {
    ++counts.diverged;
    if (!member.hidden) hide(now, slot, "its replicated entries do not match its checksum");
  } else if (may_show(now, member)) {
    show(now, slot);
  } else if (!member.hidden && !member.replica.verified()) {
    hide(now, slot, "its replicated entries are not verified yet");
  }
  if (outcome.verified && member.replica.current()) member.verified_at = now;
  if (outcome.advanced) member.nacks = member.wants = 0;
  needs_repair(now, slot);
}

void Gossip::needs_repair(double now, std::uint32_t slot) {
  Member& member = *members_[slot];
  const Replica& replica = member.replica;
  if (!replica.diverged() && replica.hole(member.hint).size() == 0 && replica.unconfirmed() == 0) {
    member.repair_at = kNever;
    member.hint = 0;
    return;
  }
  if (member.repair_at == kNever || (member.nacks == 0 && member.wants == 0 && member.repair_at > now + kReorderS))
    schedule_repair(slot, now + (replica.diverged() ? 0.0 : kReorderS));
}

void Gossip::schedule_repair(std::uint32_t slot, double at) {
  members_[slot]->repair_at = at;
  repairs_.emplace(at, slot);
}

void Gossip::repair(double now, std::uint32_t slot) {
  Member& member = *members_[slot];
  member.repair_at = kNever;
  if (member.state == State::kLeft || leaving_) return;
  const Replica& replica = member.replica;
  Hole hole = replica.hole(member.hint);
  const bool hint_only = !replica.diverged() && !replica.behind();
  if (hole.size() == 0 && !replica.diverged()) {
    if (replica.unconfirmed() == 0) return;
    hole = {replica.unconfirmed(), replica.unconfirmed()};
  }
  if (hint_only && (member.nacks >= kHintNacksMax || hole.size() > kNackSpan)) {
    member.unanswered_hint = std::max(member.unanswered_hint, member.hint);
    member.hint = 0;  // give up on a hint that the owner has not confirmed
    return;
  }
  if (replica.diverged() || hole.size() > kNackSpan || member.nacks >= kNacksMax) {
    if (now - member.refused_at < kRefusedWaitS && member.wants > 4) return schedule_repair(slot, now + kRefusedWaitS);
    wanting_.push_back(slot);
    return;
  }
  // Deltas beyond the owner's last announced number must be confirmed by the owner, so only the owner is asked.
  std::uint32_t ask = member.nacks % 2 == 0 || hole.to > replica.announced_seq() ? slot : random_member(slot);
  if (ask == 0) ask = slot;
  ++counts.nacks_out;
  send(members_[ask]->contact, encode(Nack{member.incarnation, hole.from, hole.to}));
  const double again = std::clamp(2.5 * members_[ask]->rtt_s, kNackRetryS, kNackRetryMaxS) * std::pow(kNackGrowth, member.nacks);
  schedule_repair(slot, now + again * random_.within(0.8, 1.2));
  ++member.nacks;
}

/// Returns the slot of a random member other than `but`, preferring live ones, or 0 if there is none.
std::uint32_t Gossip::random_member(std::uint32_t but) {
  if (slots_.empty()) return 0;
  std::uint32_t any = 0;
  const std::size_t from = random_.below(members_.size());
  for (std::size_t i = 0; i < members_.size(); ++i) {
    const auto slot = static_cast<std::uint32_t>((from + i) % members_.size());
    if (slot == 0 || slot == but || !members_[slot] || members_[slot]->state == State::kLeft) continue;
    if (members_[slot]->state == State::kAlive) return slot;
    if (any == 0) any = slot;
  }
  return any;
}

void Gossip::on_nack(const Incarnation& from, const Nack& nack) {
  const std::uint32_t asker = slot_for(from);
  if (asker == 0) {
    ++counts.unintroduced;
    return;
  }
  ++counts.nacks_in;
  const ContactId to = members_[asker]->contact;
  std::uint64_t repeats = 0;
  if (nack.owner == incarnation_) {
    for (const auto& published : log_tail_) {
      if (published.seq < nack.from || published.seq > nack.to || !published.sent) continue;
      if (repeats++ == kRetransmitsMax) break;
      ++counts.repeats_out;
      send(to, published.payload);
    }
    return;
  }
  const std::uint32_t slot = slot_for(nack.owner);
  if (slot == 0 || members_[slot]->state == State::kLeft) return;
  for (std::uint64_t seq = nack.from; seq <= nack.to && seq - nack.from < kNackSpan; ++seq) {
    const std::string_view body = members_[slot]->replica.tail(seq);
    if (body.empty()) continue;
    ++counts.relays_out;
    send(to, encode_relay(nack.owner, body));
  }
}

void Gossip::on_relay(double now, const Relay& relay, const Payload& payload) {
  const std::uint32_t slot = slot_for(relay.owner);
  if (slot == 0 || members_[slot]->state == State::kLeft) return;
  apply_outcome(now, slot, members_[slot]->replica.receive(relay.delta, payload, false));
}

// --- snapshots

void Gossip::request_snapshots(double now) {
  std::vector<std::uint32_t> slots;
  slots.swap(wanting_);
  // For a few sets, alternate between the owner and another member. For many (after joining), ask a few members in bulk.
  const bool bulk = slots.size() > kBulkMin;
  std::array<std::uint32_t, kBulkSources> sources{};
  if (bulk)
    for (auto& source : sources) source = random_member(0);
  std::unordered_map<std::uint32_t, Want> asked;
  for (std::size_t i = 0; i < slots.size(); ++i) {
    Member& member = *members_[slots[i]];
    std::uint32_t ask = slots[i];
    if (bulk)
      ask = sources[i % kBulkSources];
    else if (member.wants % 2 == 1)
      ask = random_member(slots[i]);
    if (ask == 0) ask = slots[i];
    Want& want = asked[ask];
    if (want.owners.size() >= Reader::kListMax) continue;
    if (want.id == 0) want.id = next_want_++;
    member.want_id = want.id;
    want.owners.push_back({member.incarnation, member.replica.seq()});
    schedule_repair(slots[i], now + kWantRetryS * static_cast<double>(1U << std::min(member.wants, 3U)) * random_.within(0.8, 1.2));
    ++member.wants;
  }
  for (const auto& [ask, want] : asked) {
    ++counts.wants_out;
    message(members_[ask]->contact, encode(want));
  }
}

void Gossip::on_want(double now, const Incarnation& from, const Want& want) {
  ++counts.wants_in;
  const ContactId to = members_[slot_for(from)]->contact;
  serve_left_ = std::min(2 * kServeBytesPerS, serve_left_ + (now - serve_at_) * kServeBytesPerS);
  serve_at_ = now;
  std::size_t bytes_out = 0;
  for (const auto& wanted : want.owners) {
    if (bytes_out >= kServeBytes || serve_left_ < static_cast<double>(bytes_out)) break;
    serve(wanted, to, bytes_out);
  }
  serve_left_ -= static_cast<double>(bytes_out);
  message(to, encode(WantEnd{want.id}));
}

bool Gossip::serve(const Wanted& wanted, ContactId to, std::size_t& bytes) {
  Snapshot part;
  part.owner = wanted.owner;
  std::vector<std::uint64_t> by_tier[4];
  if (wanted.owner == incarnation_) {
    if (seq_ < wanted.have) return false;
    own_.list(0, by_tier);
    part.seq = seq_;
    part.checksum = own_.checksum(0);
  } else {
    const std::uint32_t slot = slot_for(wanted.owner);
    if (slot == 0 || members_[slot]->state == State::kLeft) return false;
    const Replica& replica = members_[slot]->replica;
    if (!replica.verified() || replica.seq() < wanted.have || replica.seq() == 0) return false;
    entries_.list(slot, by_tier);
    part.seq = replica.seq();
    part.checksum = entries_.checksum(slot);
  }
  std::uint32_t parts = 0;
  for (const auto& keys : by_tier) parts += static_cast<std::uint32_t>((keys.size() + kPartKeys - 1) / kPartKeys);
  part.parts = std::max(parts, 1U);
  for (std::size_t t = 0; t < 4; ++t) {
    for (std::size_t from = 0; from < by_tier[t].size(); from += kPartKeys) {
      part.keys = {};
      part.keys[t + 1] = {reinterpret_cast<const char*>(by_tier[t].data() + from), std::min(kPartKeys, by_tier[t].size() - from)};
      Payload payload = encode(part);
      bytes += payload->size();
      message(to, std::move(payload));
      ++part.part;
    }
  }
  if (parts == 0) message(to, encode(part));
  ++counts.snapshots_out;
  return true;
}

void Gossip::on_snapshot(double now, const Snapshot& part, const Payload& payload) {
  const std::uint32_t slot = slot_for(part.owner);
  if (slot == 0 || members_[slot]->state == State::kLeft) return;
  Member& member = *members_[slot];
  const Outcome outcome = member.replica.install(part, payload);
  if (outcome.advanced) ++counts.snapshots_in;
  if (member.replica.assembling()) schedule_repair(slot, now + kWantRetryS);  // parts are still arriving; delay the retry
  apply_outcome(now, slot, outcome);
}

/// Handles the end of the reply to a WANT by scheduling retries for the sets that are still missing.
void Gossip::on_wanted(double now, std::uint32_t id) {
  std::vector<std::uint32_t> left;
  bool moved = false;
  for (std::uint32_t slot = 1; slot < members_.size(); ++slot) {
    if (!members_[slot] || members_[slot]->want_id != id) continue;
    members_[slot]->want_id = 0;
    if (members_[slot]->repair_at == kNever)
      moved = true;
    else
      left.push_back(slot);
  }
  for (const std::uint32_t slot : left) {
    Member& member = *members_[slot];
    if (moved) member.wants = 1;
    schedule_repair(slot, now + (moved ? 0.0 : 0.05 * static_cast<double>(1U << std::min(member.wants, 6U))));
  }
}

// --- digests

void Gossip::send_digest(double now, std::uint32_t slot, bool ask) {
  Digest digest;
  digest.ask = ask;
  for (const auto& member : members_) {
    if (!member || member->state == State::kLeft || digest.entries.size() >= Reader::kListMax) continue;
    digest.entries.push_back({member->incarnation, member->replica.seq(),
                              static_cast<std::uint32_t>(std::min((now - member->last_heard) * 1e3, 4e9)),
                              contacts_[member->contact].address});
  }
  ++counts.digests_out;
  message(members_[slot]->contact, encode(digest));
}

void Gossip::on_digest(double now, const Incarnation& from, const Digest& digest) {
  ++counts.digests_in;
  for (const auto& entry : digest.entries) {
    if (entry.incarnation.node == incarnation_.node) continue;
    const std::uint32_t slot = slot_of(entry.incarnation.node);
    if (slot != 0 && members_[slot]->incarnation == entry.incarnation) {
      const Replica& replica = members_[slot]->replica;
      if (entry.seq > std::max(replica.seq(), replica.announced_seq())) on_hint(now, slot, entry.seq);
    } else if (slot == 0 || members_[slot]->incarnation.epoch < entry.incarnation.epoch) {
      const ContactId id = learn(now, entry.address);
      if (id != kNoContact && entry.age_ms < kRecentlySeenMs && now - contacts_[id].sent_at > kHelloRetryS) {
        // Another member has just seen this node, so send HELLO early. This is what heals partitions quickly.
        contacts_[id].next_at = std::min(contacts_[id].next_at, now);
        contacts_[id].failures = std::min(contacts_[id].failures, 1U);
      }
    }
  }
  probe(now);
  if (digest.ask) send_digest(now, slot_for(from), false);
}

}  // namespace p2pkv::gossip
