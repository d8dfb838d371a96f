// The HELLO exchange: admitting members, tracking their addresses, and rejecting stale incarnations.
#include <algorithm>
#include <cstdio>

#include "gossip.hpp"

namespace p2pkv::gossip {

namespace {

constexpr double kHelloFirstS = 0.1;
constexpr double kHelloMaxS = 4.0;  // longest HELLO backoff, which bounds the time to find a returning member
constexpr double kOwnAddressS = 300.0;  // how long an address counts as this node's; it may be reassigned
constexpr double kAnswersPerS = 4'000;
constexpr double kRenewIntervalS = 10.0;
constexpr double kRttMaxS = 0.5;

std::string hex(NodeId node) {
  char text[20];
  std::snprintf(text, sizeof text, "%016llx", static_cast<unsigned long long>(node));
  return text;
}

}  // namespace

Gossip::Relation Gossip::relation(const Incarnation& incarnation) const {
  if (incarnation.node == incarnation_.node) return incarnation == incarnation_ ? Relation::kSelf : Relation::kTwin;
  const Member* known = member(incarnation.node);
  if (known == nullptr) return Relation::kNew;
  if (incarnation.epoch > known->incarnation.epoch) return Relation::kLater;
  if (incarnation.epoch < known->incarnation.epoch) return Relation::kEarlier;
  if (incarnation.instance == known->incarnation.instance) return Relation::kSame;
  return known->state == State::kAlive ? Relation::kSecond : Relation::kLater;
}

/// Returns the contact for a node's advertised address, replacing a wildcard host with the observed source host.
ContactId Gossip::contact_of(double now, std::string_view source, std::string_view advertised) {
  const std::size_t colon = advertised.rfind(':');
  std::string address(advertised);
  if (colon == std::string_view::npos) {
    address = source;
  } else {
    const std::string_view host = advertised.substr(0, colon);
    if (host.empty() || host == "*" || host == "0.0.0.0" || host == "::" || host == "[::]")
      address = std::string(source.substr(0, source.rfind(':'))) + std::string(advertised.substr(colon));
  }
  return learn(now, address);
}

bool Gossip::take_reply_token(double now) {
  answers_left_ = std::min(kAnswersPerS, answers_left_ + (now - answers_at_) * kAnswersPerS);
  answers_at_ = now;
  if (answers_left_ < 1) {
    ++counts.hellos_suppressed;
    return false;
  }
  answers_left_ -= 1;
  return true;
}

void Gossip::send_hello(double now, ContactId to, std::uint64_t echo, bool known, bool ask) {
  contacts_[to].sent_at = now;
  Hello hello;
  hello.ask = ask;
  hello.known = known;
  hello.echo = echo;
  hello.card_number = card_fits() ? card_number_ : 0;
  hello.address = address_;
  hello.card = card_fits() ? card_ : bare_card_;
  ++counts.hellos_out;
  send(to, encode(hello));
}

void Gossip::on_seeds(double now, std::uint32_t source, const std::vector<std::string>& addresses) {
  const std::uint32_t bit = 1U << (source % 32);
  for (ContactId id = 0; id < contacts_.end(); ++id) {
    Contact& contact = contacts_[id];
    if (contact.address.empty() || (contact.sources & bit) == 0) continue;
    contact.sources &= ~bit;
    contact.added = now;
  }
  for (const auto& address : addresses) {
    if (const ContactId id = learn(now, address); id != kNoContact) contacts_[id].sources |= bit;
  }
  if (!leaving_) probe(now);
}

std::vector<std::string> Gossip::unmet(double now) const {
  std::vector<std::string> out;
  for (ContactId id = 0; id < contacts_.end(); ++id) {
    const Contact& contact = contacts_[id];
    if (contact.sources != 0 && contact.slot == 0 && contact.own_until <= now) out.push_back(contact.address);
  }
  return out;
}

/// Sends the HELLOs that are due: to addresses without a member, and to members that do not know this incarnation yet.
void Gossip::probe(double now) {
  for (ContactId id = 0; id < contacts_.end() && hellos_left_ >= 1; ++id) {
    Contact& contact = contacts_[id];
    if (contact.address.empty() || contact.next_at > now || contact.own_until > now) continue;
    const Member* target = contact.slot != 0 ? members_[contact.slot].get() : nullptr;
    if (target != nullptr && target->state == State::kLeft) {
      if (contact.sources == 0) continue;
      target = nullptr;  // discovery still lists the address, so another node may appear there
    }
    if (target != nullptr && (target->knows_us || target->contact != id)) continue;
    if (target == nullptr && contact.sources == 0 && contact.failures > 0 &&
        now - contact.added > (contact.answered ? settings_.forget_s : settings_.purge_s)) {
      forget_contact(id);
      continue;
    }
    hellos_left_ -= 1;
    const double wait = std::min(kHelloMaxS, kHelloFirstS * static_cast<double>(1U << std::min(contact.failures, 10U)));
    contact.next_at = now + wait * random_.within(0.75, 1.0);
    ++contact.failures;
    send_hello(now, id, target != nullptr ? target->incarnation.instance : 0, target != nullptr, true);
  }
}

void Gossip::on_hello(double now, const Incarnation& from, std::string_view source, const Hello& hello) {
  const Relation relation = this->relation(from);
  if (relation == Relation::kSelf) {
    const ContactId id = contacts_.find(source);
    if (id != kNoContact) contacts_[id].own_until = now + kOwnAddressS;
    if (const ContactId advertised = contact_of(now, source, hello.address); advertised != kNoContact)
      contacts_[advertised].own_until = now + kOwnAddressS;
    return;
  }
  if (hello.protocol_min > kProtocol || hello.protocol_max < kProtocol) {
    ++counts.protocol;
    log_error("rejected peer " + hex(from.node) + " at " + std::string(source) + ": it supports protocol versions " +
                 std::to_string(hello.protocol_min) + ".." + std::to_string(hello.protocol_max) + ", but this node uses " +
                 std::to_string(kProtocol) + "; run compatible releases on both nodes");
    // Reply, so that the peer can log the version mismatch too.
    if (const ContactId target = contacts_.learn(now, source); target != kNoContact && hello.ask && take_reply_token(now))
      send_hello(now, target, from.instance, false, false);
    return;
  }
  ContactId back = learn(now, source);
  if (back == kNoContact) return;
  if (relation == Relation::kTwin || relation == Relation::kEarlier || relation == Relation::kSecond)
    return send_stale(now, from, back);
  const std::uint32_t slot = relation == Relation::kSame ? slot_of(from.node) : 0;
  if (slot != 0 && members_[slot]->state == State::kLeft) return;  // an incarnation that has left cannot rejoin
  if (hello.echo == incarnation_.instance && !leaving_) {
    admit(now, from, relation, source, hello);
  } else if (!leaving_ && contacts_[back].slot == 0) {
    contacts_[back].next_at = now + kHelloFirstS;  // the reply below counts as this node's own HELLO
  }
  if (hello.ask && !leaving_ && take_reply_token(now)) {
    const std::uint32_t known = slot_for(from);
    if (known != 0) back = members_[known]->contact;
    send_hello(now, back, from.instance, known != 0, known == 0 || !members_[known]->knows_us);
  }
}

void Gossip::admit(double now, const Incarnation& from, Relation relation, std::string_view source, const Hello& hello) {
  std::uint32_t slot = slot_of(from.node);
  std::string before;
  if (relation == Relation::kLater) {
    ++counts.renewed;
    before = contacts_[members_[slot]->contact].address;
    const ContactId here = contact_of(now, source, hello.address);
    const bool maybe_duplicate = members_[slot]->state == State::kAlive && members_[slot]->contact != here;
    if (maybe_duplicate)
      log_warning("peer " + hex(from.node) + " joined with a newer epoch from a different address while its previous run was still "
          "alive; using the newer one. Either the node moved, or two agents share one identity");
    remove_member(now, slot);
    events.push_back({Event::Kind::kRenewed, from.node, slot, from.epoch, {}});
    slot = 0;
  }
  ContactId contact = contact_of(now, source, hello.address);  // only now: remove_member() may have freed the contact
  if (contact == kNoContact) return;
  if (const ContactId left = contacts_.find(before);  // the node has moved, so stop probing its old address
      left != kNoContact && left != contact && left != contacts_.find(source) && contacts_[left].slot == 0 &&
      contacts_[left].sources == 0)
    forget_contact(left);
  if (slot == 0) {
    slot = take_slot();
    if (slot == 0) {
      ++counts.full;
      log_error("rejected peer " + hex(from.node) + " at " + std::string(source) + ": the member table is full; raise peer.members_max");
      return;
    }
    contact = contact_of(now, source, hello.address);  // evicting a member for the slot may have freed the contact
    members_[slot] = std::make_unique<Member>(from, entries_, slot, settings_.entries_per_owner_max);
    slots_[from.node] = slots_by_tag_[tip_tag(from.node)] = slot;
    members_[slot]->since = members_[slot]->last_heard = now;
    entries_.hide(slot, true);
    events.push_back({Event::Kind::kMet, from.node, slot, from.epoch, {}});
    changed();
  }
  Member& member = *members_[slot];
  for (const ContactId id : {contact, contacts_.find(source)}) {
    // Time since the last HELLO sent there. It underestimates the round trip only if this answers an older HELLO.
    const double elapsed = id == kNoContact ? kNever : now - contacts_[id].sent_at;
    if (elapsed < kRttMaxS && (elapsed < member.rtt_s || !member.has_rtt)) {
      member.rtt_s = elapsed;
      member.has_rtt = true;
    }
  }
  if (member.contact != contact) {
    member.contact = contact;
    changed();
  }
  member.knows_us |= hello.known;
  for (const ContactId id : {contact, contacts_.find(source)}) {
    if (id == kNoContact) continue;
    contacts_[id].slot = slot;
    contacts_[id].failures = 0;
    contacts_[id].added = now;
    contacts_[id].answered = true;
    contacts_[id].next_at = now + 2 * kHelloFirstS;
  }
  if (hello.card_number != 0 && !hello.card.empty())
    update_card(now, slot, hello.card_number, hello.card);
  else if (!member.has_card)
    request_card(now, slot);
}

void Gossip::send_stale(double now, const Incarnation& from, ContactId to) {
  const Member* known = member(from.node);
  Stale stale;
  stale.to = from.instance;
  if (from.node == incarnation_.node) {
    ++counts.twin;
    log_error("the process at " + contacts_[to].address + " (epoch " + std::to_string(from.epoch) +
                 ") is using this node's identity; give each agent its own state_dir");
    if (from.epoch > incarnation_.epoch) return;
    stale.epoch = incarnation_.epoch;
    stale.instance = incarnation_.instance;
  } else {
    if (known == nullptr) return;
    ++(from.epoch == known->incarnation.epoch ? counts.duplicate : counts.stale);
    if (from.epoch == known->incarnation.epoch)
      log_error("rejected peer " + hex(from.node) + " at " + contacts_[to].address + ": its id and epoch are in use by " +
                   contacts_[known->contact].address);
    stale.epoch = known->incarnation.epoch;
    stale.instance = known->incarnation.instance;
    stale.age_ms = static_cast<std::uint32_t>(std::min((now - known->last_heard) * 1e3, 4e9));
  }
  if (take_reply_token(now)) send(to, encode(stale));
}

void Gossip::on_stale(double now, const Stale& stale) {
  if (stale.to != incarnation_.instance || stale.epoch < incarnation_.epoch || stale.instance == incarnation_.instance) return;
  if (stale.age_ms < silence_s() * 1e3) {
    log_error("this node's id is in use by another live process (epoch " + std::to_string(stale.epoch) +
                 "); give each agent its own state_dir");
    return;
  }
  if (now - renewed_at_ < kRenewIntervalS) return;
  renewed_at_ = now;
  ++counts.renewals;
  log_warning("peers know a later incarnation of this node (epoch " + std::to_string(stale.epoch) + "); rejoining with a higher epoch");
  events.push_back({Event::Kind::kRenew, incarnation_.node, 0, stale.epoch, {}});
}

/// Handles a delta from an incarnation that is not a member, by starting a HELLO exchange or replying STALE.
void Gossip::on_unknown_sender(double now, const Incarnation& from, std::string_view source) {
  ++counts.unintroduced;
  if (leaving_) return;
  const Relation relation = this->relation(from);
  if (relation == Relation::kSelf || relation == Relation::kSame) return;
  const ContactId id = learn(now, source);
  if (id == kNoContact) return;
  if (relation == Relation::kEarlier || relation == Relation::kSecond || relation == Relation::kTwin)
    return send_stale(now, from, id);
  // A node is certainly running at this address, so reset the HELLO backoff.
  Contact& contact = contacts_[id];
  if (now - contact.sent_at < kHelloFirstS) return;
  contact.next_at = now + kHelloFirstS;
  contact.failures = 1;
  contact.own_until = 0;
  send_hello(now, id, from.instance, false, true);
}

}  // namespace p2pkv::gossip
