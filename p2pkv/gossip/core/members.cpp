// The member table: slots, node metadata, failure detection, and whose entries are visible to lookups.
#include <algorithm>
#include <cstdio>

#include "gossip.hpp"

namespace p2pkv::gossip {

namespace {

constexpr double kMassFailureShare = 0.25;
constexpr std::size_t kMassFailureMin = 3;
constexpr double kMassFailureBeats = 3.0;
constexpr double kCardRetryS = 1.0;
constexpr std::size_t kConcurrentCardRequests = 64;  // each request costs the member an incoming connection

}  // namespace

/// Requests a member's metadata over TCP. In a large cell, requests are spread out randomly.
void Gossip::request_card(double now, std::uint32_t slot) {
  Member& member = *members_[slot];
  if (now - member.card_requested_at < kCardRetryS || random_.below(1 + alive_ / kConcurrentCardRequests) != 0) return;
  member.card_requested_at = now;
  message(member.contact, encode(Type::kCardWant));
}

/// Returns the slot that has been free longest, evicting a non-alive member if none is free. Returns 0 if all are alive.
std::uint32_t Gossip::take_slot() {
  if (free_slots_.empty()) {
    std::uint32_t victim = 0;
    for (std::uint32_t slot = 1; slot < members_.size(); ++slot) {
      if (members_[slot]->state == State::kAlive) continue;
      if (victim == 0 || members_[slot]->since < members_[victim]->since) victim = slot;
    }
    if (victim == 0) return 0;
    remove_member(members_[victim]->since, victim);
  }
  const std::uint32_t slot = free_slots_.front();
  free_slots_.pop_front();
  return slot;
}

void Gossip::remove_member(double now, std::uint32_t slot) {
  Member& member = *members_[slot];
  if (!member.hidden) hide(now, slot, "forgotten");
  entries_.remove(slot);
  slots_.erase(member.incarnation.node);
  const std::uint32_t tag = tip_tag(member.incarnation.node);
  // A tip has no epoch, so receivers would apply these to the node's next incarnation.
  std::erase_if(recent_, [tag](const Tip& tip) { return tip.owner == tag; });
  const auto tagged = slots_by_tag_.find(tag);
  if (tagged != slots_by_tag_.end() && tagged->second == slot) slots_by_tag_.erase(tagged);
  const bool left = member.state == State::kLeft;
  members_[slot].reset();
  for (ContactId id = 0; id < contacts_.end(); ++id) {
    Contact& contact = contacts_[id];
    if (contact.address.empty() || contact.slot != slot) continue;
    contact.slot = 0;
    contact.failures = 0;
    contact.added = contact.next_at = now;
    if (left && contact.sources == 0) forget_contact(id);
  }
  free_slots_.push_back(slot);
  changed();
}

/// Frees a contact, unless a member still uses it as its address.
void Gossip::forget_contact(ContactId id) {
  for (const auto& member : members_)
    if (member && member->contact == id) return;
  contacts_.forget(id);
}

void Gossip::update_card(double now, std::uint32_t slot, std::uint32_t number, std::string_view card) {
  Member& member = *members_[slot];
  const bool first = !member.has_card;
  if (!first && (number < member.card_number || (number == member.card_number && card == member.card))) return;
  member.has_card = true;
  member.card_number = number;
  member.card = card;
  events.push_back({Event::Kind::kCard, member.incarnation.node, slot, number, {}});
  if (first && may_show(now, member)) show(now, slot);
}

void Gossip::on_leave(double now, const Incarnation& from) {
  const std::uint32_t slot = slot_for(from);
  if (slot == 0 || members_[slot]->state == State::kLeft) return;
  ++counts.left;
  Member& member = *members_[slot];
  if (!member.hidden) hide(now, slot, "left");
  entries_.remove(slot);
  entries_.hide(slot, true);
  member.state = State::kLeft;
  member.since = now;
  member.repair_at = kNever;
  events.push_back({Event::Kind::kLeft, from.node, slot, from.epoch, {}});
  changed();
}

/// Returns whether a hidden member's entries can be shown. They are useless without its metadata, so that is required.
bool Gossip::may_show(double now, const Member& member) const {
  return member.hidden && member.has_card && member.state != State::kLeft && member.replica.current() &&
         now - member.last_heard <= silence_s();
}

void Gossip::show(double now, std::uint32_t slot) {
  Member& member = *members_[slot];
  member.hidden = false;
  member.state = State::kAlive;
  member.since = now;
  member.grace_until = 0;
  ++alive_;
  ++counts.shown;
  entries_.hide(slot, false);
  events.push_back({Event::Kind::kShown, member.incarnation.node, slot, member.replica.seq(), {}});
}

void Gossip::hide(double now, std::uint32_t slot, const std::string& why) {
  Member& member = *members_[slot];
  member.hidden = true;
  member.state = State::kUnreachable;
  member.since = now;
  --alive_;
  ++counts.hidden;
  entries_.hide(slot, true);
  events.push_back({Event::Kind::kHidden, member.incarnation.node, slot, member.incarnation.epoch, why});
}

/// Marks unresponsive members unreachable, and removes those that have not been alive for purge_s (rules 4 and 7).
void Gossip::detect_failures(double now) {
  const double silence = silence_s();
  std::vector<std::uint32_t> silent;
  std::size_t quiet = 0;  // timed out or about to: members that fail together time out at slightly different moments
  for (std::uint32_t slot = 1; slot < members_.size(); ++slot) {
    if (!members_[slot]) continue;
    const Member& member = *members_[slot];
    if (member.state == State::kAlive) {
      if (now - member.last_heard > silence) silent.push_back(slot);
      quiet += now - member.last_heard > silence - kMassFailureBeats * heartbeat_s();
    } else if (now - member.since > settings_.purge_s) {
      ++counts.purged;
      events.push_back({Event::Kind::kPurged, member.incarnation.node, slot, 0, {}});
      remove_member(now, slot);
    }
  }
  if (silent.empty()) return;
  const bool many = quiet > kMassFailureMin && static_cast<double>(quiet) > kMassFailureShare * static_cast<double>(alive_);
  if (many && now - grace_started_at_ > 2 * silence) {
    grace_started_at_ = now;
    log_warning(std::to_string(quiet) + " of " + std::to_string(alive_) +
            " peers stopped responding at once; the fault may be local, so the failure timeout is doubled");
  }
  for (const std::uint32_t slot : silent) {
    Member& member = *members_[slot];
    if (many && member.grace_until == 0) {
      ++counts.pardoned;
      member.grace_until = member.last_heard + 2 * silence;
    }
    if (now < member.grace_until) continue;
    member.grace_until = 0;
    ++counts.silent;
    char text[48];
    std::snprintf(text, sizeof text, "no heartbeat for %.1f s", now - member.last_heard);
    hide(now, slot, text);
  }
}

}  // namespace p2pkv::gossip
