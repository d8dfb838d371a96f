// Dispatch of incoming frames and messages, the timer, and broadcasting.
#include "gossip.hpp"

#include <algorithm>
#include <cstdio>

#include "../../index/core/keys.hpp"

namespace p2pkv::gossip {

namespace {

constexpr double kTickS = 0.1;
constexpr double kStallS = 1.0;
constexpr double kGraceS = 1.0;  // enough for a busy event loop to drain its sockets after a stall
constexpr double kHellosPerS = 2'000;
constexpr std::size_t kLogTail = 512;
constexpr double kFlushPerTipS = 0.04;
constexpr int kLeaves = 3;  // LEAVE is repeated because it may be lost
constexpr double kDigestJoiningS = 0.25;
constexpr double kJoiningS = 2.0;

}  // namespace

std::uint64_t Random::bits() {
  const std::uint64_t bits = index::mix64(state_);
  state_ += 0x9E3779B97F4A7C15ULL;
  return bits;
}

Gossip::Gossip(const Settings& settings, const Incarnation& incarnation, index::Entries& entries, index::Entries& own,
               std::uint64_t seed)
    : settings_(settings), incarnation_(incarnation), entries_(entries), own_(own), random_(seed),
      contacts_(2 * static_cast<std::size_t>(settings.members_max) + 64) {
  members_.resize(settings.members_max + 1);
  for (std::uint32_t slot = 1; slot <= settings.members_max; ++slot) free_slots_.push_back(slot);
}

void Gossip::start(double now, std::string address) {
  address_ = std::move(address);
  started_ = now;
  // Random phases keep the cell's nodes from all sending at the same time.
  flush_at_ = now + random_.within(0, settings_.flush_s);
  tick_at_ = now + random_.within(0, kTickS);
  beat_at_ = now;
  digest_at_ = now + random_.within(0.5, 1.0) * kDigestJoiningS;
  detect_from_ = now;
  hellos_left_ = kHellosPerS * kTickS;
}

double Gossip::flush_s() const {
  return std::max(settings_.flush_s, static_cast<double>(alive_) / settings_.frames_per_s);
}

double Gossip::heartbeat_s() const {
  return std::max(settings_.heartbeat_s, static_cast<double>(alive_) / settings_.frames_per_s);
}

double Gossip::silence_s() const { return std::max(settings_.silence_s, 15 * heartbeat_s()); }

const Member* Gossip::member(NodeId node) const {
  const std::uint32_t slot = slot_of(node);
  return slot == 0 ? nullptr : members_[slot].get();
}

std::vector<std::uint32_t> Gossip::slots() const {
  std::vector<std::uint32_t> out;
  for (std::uint32_t slot = 1; slot < members_.size(); ++slot)
    if (members_[slot]) out.push_back(slot);
  return out;
}

// --- events

void Gossip::set_card(double now, std::uint32_t number, std::string card, std::string bare) {
  card_number_ = number;
  card_ = std::move(card);
  bare_card_ = std::move(bare);
  // Push the metadata now if it fits a frame. Otherwise members request it when a heartbeat shows the new version.
  for (std::uint32_t slot = 1; card_fits() && slot < members_.size(); ++slot)
    if (const auto& member = members_[slot]; member && member->state != State::kLeft)
      send_hello(now, member->contact, member->incarnation.instance, true, false);
  beat_at_ = std::min(beat_at_, now - heartbeat_s());
}

void Gossip::on_frame(double now, const Incarnation& from, std::string_view source, const Payload& payload) {
  ++counts.frames_in;
  switch (type_of(*payload)) {
    case Type::kDelta:
      return on_delta(now, from, source, payload);
    case Type::kHello:
      return read<Hello>(*payload, [&](const Hello& hello) { on_hello(now, from, source, hello); });
    case Type::kNack:
      return read<Nack>(*payload, [&](const Nack& nack) { on_nack(from, nack); });
    case Type::kRelay:
      if (slot_for(from) != 0) return read<Relay>(*payload, [&](const Relay& relay) { on_relay(now, relay, payload); });
      ++counts.unintroduced;
      return;
    case Type::kLeave:
      if (payload->size() != 1) break;
      return on_leave(now, from);
    case Type::kStale:
      return read<Stale>(*payload, [&](const Stale& stale) { on_stale(now, stale); });
    default:
      break;
  }
  ++counts.malformed;
}

void Gossip::on_message(double now, const Incarnation& from, const Payload& payload) {
  ++counts.letters_in;
  const std::uint32_t slot = slot_for(from);
  if (slot == 0 || members_[slot]->state == State::kLeft) {
    ++counts.unintroduced;
    return;
  }
  switch (type_of(*payload)) {
    case Type::kDigest:
      return read<Digest>(*payload, [&](const Digest& digest) { on_digest(now, from, digest); });
    case Type::kWant:
      return read<Want>(*payload, [&](const Want& want) { on_want(now, from, want); });
    case Type::kSnapshot:
      return read<Snapshot>(*payload, [&](const Snapshot& part) { on_snapshot(now, part, payload); });
    case Type::kWanted:
      return read<WantEnd>(*payload, [&](const WantEnd& end) { on_wanted(now, end.id); });
    case Type::kCardWant:
      return message(members_[slot]->contact, encode(CardMessage{card_number_, card_}));
    case Type::kCard:
      return read<CardMessage>(*payload, [&](const CardMessage& card) { update_card(now, slot, card.number, card.card); });
    default:
      break;
  }
  ++counts.malformed;
}

void Gossip::on_lost(double now, NodeId node) {
  if (const std::uint32_t slot = slot_of(node); slot != 0 && !members_[slot]->hidden)
    hide(now, slot, "its TCP connection broke or was refused");
}

void Gossip::publish(std::uint64_t seq, std::uint64_t checksum,
                     const std::array<std::vector<std::uint64_t>, kTiers>& keys) {
  seq_ = seq;
  checksum_ = checksum;
  Delta delta{seq, checksum, card_number_};
  for (std::size_t t = 0; t < kTiers; ++t) delta.keys[t] = {reinterpret_cast<const char*>(keys[t].data()), keys[t].size()};
  log_tail_.push_back({seq, encode(delta), false});
  if (log_tail_.size() > kLogTail && log_tail_.front().sent) log_tail_.pop_front();
}

void Gossip::on_timer(double now) {
  const double late = now - std::min(tick_at_, flush_at_);
  if (late > kStallS) {
    ++counts.stalls;
    char text[96];
    std::snprintf(text, sizeof text, "this process stalled for %.1f s; briefly pausing peer failure detection", late);
    log_warning(text);
    detect_from_ = now + kGraceS;
  }
  if (now >= flush_at_) {
    flush(now);
    const double every = flush_s();
    flush_at_ = std::max(flush_at_ + every, now + every / 2);
  }
  if (now >= tick_at_) {
    tick_at_ = std::max(tick_at_ + kTickS, now + kTickS / 2);
    hellos_left_ = kHellosPerS * kTickS;
    if (!leaving_) probe(now);
    if (now >= detect_from_) detect_failures(now);
    if (now >= digest_at_) {
      digest_at_ = now + random_.within(0.75, 1.25) * (now - started_ < kJoiningS ? kDigestJoiningS : settings_.digest_s);
      if (const std::uint32_t slot = random_member(0); slot != 0 && !leaving_) send_digest(now, slot, true);
    }
  }
  while (!repairs_.empty() && repairs_.top().first <= now) {
    const auto [at, slot] = repairs_.top();
    repairs_.pop();
    if (const auto& member = members_[slot]; member && member->repair_at == at) repair(now, slot);
  }
  if (!wanting_.empty()) request_snapshots(now);
}

void Gossip::leave(double now) {
  if (leaving_) return;
  leaving_ = true;
  leaves_left_ = kLeaves;
  flush(now);
}

void Gossip::restart(double now, const Incarnation& incarnation) {
  incarnation_ = incarnation;
  seq_ = checksum_ = 0;
  log_tail_.clear();
  started_ = now;
  for (std::uint32_t slot = 1; slot < members_.size(); ++slot) {
    if (!members_[slot]) continue;
    members_[slot]->knows_us = false;
    contacts_[members_[slot]->contact].next_at = now;
  }
  probe(now);
}

// --- sending

void Gossip::flush(double now) {
  if (leaving_) {
    if (leaves_left_ > 0) {
      --leaves_left_;
      broadcast(encode(Type::kLeave), false);
    }
    return;
  }
  std::size_t i = log_tail_.size();
  while (i > 0 && !log_tail_[i - 1].sent) --i;
  for (bool first = true; i < log_tail_.size(); ++i, first = false) {
    log_tail_[i].sent = true;
    ++counts.deltas_out;
    broadcast(log_tail_[i].payload, first);
    beat_at_ = now;
  }
  if (now - beat_at_ > heartbeat_s() - flush_s() / 2) {
    beat_at_ = now;
    ++counts.heartbeats_out;
    broadcast(encode(Delta{seq_, checksum_, card_number_}), true);
  }
}

void Gossip::broadcast(const Payload& payload, bool tips) {
  if (targets_ == nullptr) {
    std::vector<ContactId> to;
    for (const auto& member : members_)
      if (member && member->state != State::kLeft) to.push_back(member->contact);
    targets_ = std::make_shared<const std::vector<ContactId>>(std::move(to));
  }
  if (targets_->empty()) return;
  if (!tips) {
    frames.push_back({payload, targets_});
    return;
  }
  // The longer the flush interval, the later the next delta reveals a loss, so more tips pay off.
  const auto worth = static_cast<std::size_t>(flush_s() / kFlushPerTipS + 0.5);
  const std::size_t count = std::min({recent_.size(), kTipsPerDelta, worth});
  Tip chosen[kTipsPerDelta];
  for (std::size_t i = 0; i < count; ++i) chosen[i] = recent_[random_.below(recent_.size())];
  frames.push_back({with_tips(payload, chosen, count, load_), targets_});
}

std::uint16_t Gossip::load_of(NodeId node, double now) const {
  const std::uint32_t slot = slot_of(node);
  if (slot == 0 || now - members_[slot]->last_heard > 1.5 * heartbeat_s()) return 0;
  return members_[slot]->load;
}

void Gossip::send(ContactId to, Payload payload) {
  frames.push_back({std::move(payload), std::make_shared<const std::vector<ContactId>>(1, to)});
}

}  // namespace p2pkv::gossip
