// The gossip protocol: cell membership and replication of each node's index entries. docs/algorithm.md has the full
// rules and invariants.
//
// Sans-IO: the caller passes in events (with `now` in monotonic seconds) and collects frames, messages and events. The
// core has no clock, thread or socket, and its only randomness is a seeded generator. Not thread-safe. The agent's driver
// (p2pkv/gossip/driver.py) and the simulator run the same code.
//
// Terms: a "card" is a node's opaque metadata. A member's entries are "hidden" when lookups ignore them, else "shown".
//
//  1. Every node sends its own log to every member in frames. A delta without keys is its heartbeat.
//  2. Only a node's own statements about itself are trusted. Second-hand reports (digests, tips) only trigger a request.
//  3. An incarnation (node, epoch, instance) becomes a member once it echoes this node's instance in a HELLO, which
//     proves that it is running now and is not a replay.
//  4. A member is ALIVE while it has sent a delta within the silence timeout, its metadata is known, and its replica is
//     at a sequence number that it announced. Otherwise its entries are hidden. A member that is not ALIVE for purge_s
//     is removed. LEAVE drops the entries immediately.
//  5. A newer epoch replaces the older incarnation. An older incarnation is sent STALE, as is a second process with the
//     same epoch while the first is alive. A node that gets STALE about an incarnation that has been unresponsive for
//     the silence timeout takes a higher epoch.
//  6. Missing deltas are requested with NACK 2 ms after a gap appears, first from the owner and then from a random
//     member. If that fails or the gap is too large, a snapshot is requested with WANT from any member.
//  7. After its own stall, or when over a quarter of the live members stop responding at once, a node assumes that the
//     fault may be local and waits longer before marking members unreachable.
#pragma once

#include <cstdint>
#include <deque>
#include <limits>
#include <memory>
#include <queue>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "contacts.hpp"
#include "counters.hpp"
#include "incarnation.hpp"
#include "messages.hpp"
#include "replica.hpp"
#include "../../index/core/entries.hpp"

namespace p2pkv::gossip {

inline constexpr double kNever = std::numeric_limits<double>::infinity();

struct Settings {
  double flush_s = 0.1;       // interval over which changes are batched
  double heartbeat_s = 0.2;   // interval between heartbeats while there are no changes
  double frames_per_s = 5'000;  // send budget; in a large cell both intervals above grow to meet it
  double silence_s = 3.0;     // failure detection timeout; never less than 15 heartbeats
  double purge_s = 60.0;
  double digest_s = 2.0;
  double forget_s = 3'600.0;  // how long a removed member's address is retried
  std::uint32_t members_max = 1'024;
  std::size_t entries_per_owner_max = 1U << 22U;
};
#define P2PKV_GOSSIP_SETTINGS(X)                                                                       \
  X(flush_s) X(heartbeat_s) X(frames_per_s) X(silence_s) X(purge_s) X(digest_s) X(forget_s) X(members_max) \
  X(entries_per_owner_max)

enum class State : std::uint8_t { kUnreachable, kAlive, kLeft };

/// One row of the member table. The fields that every frame touches come first, within two cache lines.
struct alignas(64) Member {
  Incarnation incarnation;
  State state = State::kUnreachable;
  bool hidden = true;
  bool knows_us = false;     // it has acknowledged this node's current incarnation
  std::uint16_t load = 0;    // MiB that it last reported serving to peers
  std::uint32_t card_number = 0;
  double last_heard = 0;     // time of the last delta received directly from it
  double grace_until = 0;   // extended failure deadline (rule 7)
  std::uint64_t hint = 0;    // highest sequence number of its log that other members reported
  double repair_at = kNever;
  Replica replica;
  ContactId contact = kNoContact;
  double since = 0;          // time of the last state change
  double verified_at = -kNever;  // when its replica was last verified against its checksum
  double card_requested_at = -kNever;
  double rtt_s = 0.001;      // shortest HELLO round trip
  double refused_at = -kNever;  // when a snapshot or delta of its log was last rejected
  std::uint64_t unanswered_hint = 0;  // highest hint that NACKs did not confirm; tips up to it are ignored
  std::uint32_t nacks = 0;   // NACKs sent since the replica last advanced
  std::uint32_t wants = 0;   // WANTs sent since the replica last advanced
  std::uint32_t want_id = 0;
  bool has_rtt = false;
  bool has_card = false;
  std::string card;

  Member(const Incarnation& who, index::Entries& entries, std::uint32_t slot, std::size_t entries_max)
      : incarnation(who), replica(entries, slot, entries_max) {}
};

/// A membership change or log message for the driver.
struct Event {
  enum class Kind : std::uint8_t {
    kMet, kRenewed, kShown, kHidden, kLeft, kPurged, kCard, kRenew, kWarning, kError
  };
  Kind kind;
  NodeId node = 0;
  std::uint32_t slot = 0;
  std::uint64_t number = 0;  // kRenew: the epoch that this node's next one must exceed
  std::string text;
};

struct FrameOut {
  Payload payload;
  std::shared_ptr<const std::vector<ContactId>> to;
};
struct MessageOut {
  Payload payload;
  ContactId to;
};

#define P2PKV_GOSSIP_COUNTS(X)                                                                             \
  X(frames_in) X(letters_in) X(malformed) X(unintroduced) X(stale) X(duplicate) X(twin) X(full)           \
  X(hellos_out) X(hellos_suppressed) X(deltas_out) X(heartbeats_out) X(nacks_out) X(nacks_in) X(relays_out)        \
  X(repeats_out) X(tips_new) X(wants_out) X(wants_in) X(snapshots_out) X(snapshots_in) X(snapshots_refused) \
  X(diverged) X(shown) X(hidden) X(silent) X(pardoned) X(stalls) X(purged) X(left) X(renewed) X(digests_out) X(digests_in)   \
  X(over_quota) X(protocol) X(contacts_full) X(renewals)

struct Counts {
#define X(name) std::uint64_t name = 0;
  P2PKV_GOSSIP_COUNTS(X)
#undef X
};

/// A small, seeded, deterministic random number generator (splitmix64).
class Random {
 public:
  explicit Random(std::uint64_t seed) : state_(seed) {}
  std::uint64_t bits();
  double unit() { return static_cast<double>(bits() >> 11U) * 0x1.0p-53; }
  double within(double low, double high) { return low + (high - low) * unit(); }
  std::size_t below(std::size_t n) { return n == 0 ? 0 : static_cast<std::size_t>(bits() % n); }

 private:
  std::uint64_t state_;
};

class Gossip {
 public:
  /// `entries` receives the members' sets, in slots 1..members_max. `own` holds this node's published set in slot 0, and
  /// must be updated before publish() is called. Both must outlive this object.
  Gossip(const Settings& settings, const Incarnation& incarnation, index::Entries& entries, index::Entries& own,
         std::uint64_t seed);
  Gossip(const Gossip&) = delete;

  // --- events
  /// Starts the protocol; call it first. `address` is this node's host:port, and the host may be a wildcard.
  void start(double now, std::string address);
  /// Sets this node's metadata. HELLO carries the minimal `bare` instead if `card` does not fit a frame.
  void set_card(double now, std::uint32_t number, std::string card, std::string bare = {});
  /// Sets the MiB that this node is serving to peers, capped at 65535. Later deltas carry the value.
  void set_load(std::uint64_t mib) { load_ = static_cast<std::uint16_t>(std::min<std::uint64_t>(mib, 0xFFFF)); }
  /// Returns the MiB that a member reported serving to peers, or 0 if the value is unknown or stale.
  std::uint16_t load_of(NodeId node, double now) const;
  void on_seeds(double now, std::uint32_t source, const std::vector<std::string>& addresses);
  /// Handles an authenticated datagram. `source` is its numeric source address, as host:port.
  void on_frame(double now, const Incarnation& from, std::string_view source, const Payload& payload);
  void on_message(double now, const Incarnation& from, const Payload& payload);
  /// Handles a broken connection to a node by hiding its entries until its next delta arrives.
  void on_lost(double now, NodeId node);
  /// Queues the next delta of this node's log for on_timer() to send. At most kKeysPerDelta keys.
  void publish(std::uint64_t seq, std::uint64_t checksum, const std::array<std::vector<std::uint64_t>, kTiers>& keys);
  void on_timer(double now);
  void leave(double now);
  /// Switches to a new incarnation with an empty log, in response to a kRenew event.
  void restart(double now, const Incarnation& incarnation);

  // --- timers
  double next_timer() const { return std::min(tick_at_, std::min(flush_at_, repairs_.empty() ? kNever : repairs_.top().first)); }
  /// Returns whether a flush is due, in which case the caller should publish() pending changes before on_timer().
  bool flush_due(double now) const { return now >= flush_at_; }

  // --- output, which the caller consumes and clears
  std::vector<FrameOut> frames;
  std::vector<MessageOut> messages;
  std::vector<Event> events;

  // --- queries
  const Incarnation& incarnation() const { return incarnation_; }
  const std::string& address_of(ContactId id) const { return contacts_[id].address; }
  const Member* member(NodeId node) const;
  const Member* member_at(std::uint32_t slot) const { return slot < members_.size() ? members_[slot].get() : nullptr; }
  /// Returns a node's slot in the member table, or 0 if it is not a member.
  std::uint32_t slot_of(NodeId node) const {
    const auto found = slots_.find(node);
    return found == slots_.end() ? 0 : found->second;
  }
  std::vector<std::uint32_t> slots() const;
  std::size_t alive() const { return alive_; }
  std::size_t contacts() const { return contacts_.size(); }
  /// Returns the seed addresses at which no member is known, excluding this node's own address.
  std::vector<std::string> unmet(double now) const;
  double flush_s() const;
  double heartbeat_s() const;
  double silence_s() const;
  Counts counts;

 private:
  /// How a sender's incarnation relates to the known one. kSecond: the same epoch as a live member, but another
  /// instance. kTwin: another process with this node's id.
  enum class Relation { kNew, kSame, kLater, kEarlier, kSecond, kSelf, kTwin };

  // hellos.cpp and members.cpp
  Relation relation(const Incarnation& incarnation) const;
  void on_hello(double now, const Incarnation& from, std::string_view source, const Hello& hello);
  void send_hello(double now, ContactId to, std::uint64_t echo, bool known, bool ask);
  void admit(double now, const Incarnation& from, Relation relation, std::string_view source, const Hello& hello);
  std::uint32_t take_slot();
  void remove_member(double now, std::uint32_t slot);
  void forget_contact(ContactId id);
  void update_card(double now, std::uint32_t slot, std::uint32_t number, std::string_view card);
  void request_card(double now, std::uint32_t slot);
  bool card_fits() const { return card_.size() + address_.size() + kHelloBytes <= kFrameBytesMax; }
  void send_stale(double now, const Incarnation& from, ContactId to);
  void on_stale(double now, const Stale& stale);
  void on_leave(double now, const Incarnation& from);
  void on_unknown_sender(double now, const Incarnation& from, std::string_view source);
  bool may_show(double now, const Member& member) const;
  void show(double now, std::uint32_t slot);
  void hide(double now, std::uint32_t slot, const std::string& why);
  void probe(double now);
  void detect_failures(double now);
  bool take_reply_token(double now);
  ContactId contact_of(double now, std::string_view source, std::string_view advertised);

  // repair.cpp
  void on_delta(double now, const Incarnation& from, std::string_view source, const Payload& payload);
  void on_relay(double now, const Relay& relay, const Payload& payload);
  void on_nack(const Incarnation& from, const Nack& nack);
  void on_want(double now, const Incarnation& from, const Want& want);
  void on_snapshot(double now, const Snapshot& part, const Payload& payload);
  void on_wanted(double now, std::uint32_t id);
  void on_digest(double now, const Incarnation& from, const Digest& digest);
  void apply_outcome(double now, std::uint32_t slot, const Outcome& outcome);
  void needs_repair(double now, std::uint32_t slot);
  void schedule_repair(std::uint32_t slot, double at);
  void repair(double now, std::uint32_t slot);
  void request_snapshots(double now);
  void on_tip(double now, const Tip& tip);
  void on_hint(double now, std::uint32_t slot, std::uint64_t seq);
  void send_digest(double now, std::uint32_t slot, bool ask);
  bool serve(const Wanted& wanted, ContactId to, std::size_t& bytes);
  std::uint32_t random_member(std::uint32_t but);

  // gossip.cpp
  /// Decodes a message and passes it to `take`, or counts it as malformed.
  template <typename Message>
  void read(std::string_view bytes, auto take) {
    Message message;
    if (decode(bytes, message))
      take(message);
    else
      ++counts.malformed;
  }
  /// Returns the contact for an address, adding it if necessary. Returns kNoContact if it cannot be added.
  ContactId learn(double now, std::string_view address) {
    const ContactId id = contacts_.learn(now, address);
    if (id == kNoContact) ++counts.contacts_full;
    return id;
  }
  /// Returns the slot of exactly this incarnation, or 0 if it is not a member.
  std::uint32_t slot_for(const Incarnation& incarnation) const {
    const std::uint32_t slot = slot_of(incarnation.node);
    return slot != 0 && members_[slot]->incarnation == incarnation ? slot : 0;
  }
  void flush(double now);
  void broadcast(const Payload& payload, bool tips);
  void send(ContactId to, Payload payload);
  void message(ContactId to, Payload payload) { messages.push_back({std::move(payload), to}); }
  void changed() { targets_.reset(); }
  /// Emits a log message. The driver applies the rate limit.
  void log_warning(std::string text) { events.push_back({Event::Kind::kWarning, 0, 0, 0, std::move(text)}); }
  void log_error(std::string text) { events.push_back({Event::Kind::kError, 0, 0, 0, std::move(text)}); }

  Settings settings_;
  Incarnation incarnation_;
  std::string address_;
  index::Entries& entries_;
  index::Entries& own_;
  Random random_;
  Contacts contacts_;
  std::vector<std::unique_ptr<Member>> members_;  // by slot; slot 0 is unused
  std::unordered_map<NodeId, std::uint32_t> slots_;
  std::unordered_map<std::uint32_t, std::uint32_t> slots_by_tag_;  // by tip_tag(); on a collision, only one member is listed
  std::deque<std::uint32_t> free_slots_;
  std::size_t alive_ = 0;

  std::uint32_t card_number_ = 0;
  std::string card_;
  std::string bare_card_;
  std::uint64_t seq_ = 0;
  std::uint64_t checksum_ = 0;
  struct Published {
    std::uint64_t seq;
    Payload payload;
    bool sent;
  };
  std::deque<Published> log_tail_;

  std::shared_ptr<const std::vector<ContactId>> targets_;  // cached broadcast recipients; null when outdated
  std::uint16_t load_ = 0;
  std::vector<Tip> recent_;  // ring buffer of deltas recently received from members
  std::size_t recent_at_ = 0;

  using Repair = std::pair<double, std::uint32_t>;
  std::priority_queue<Repair, std::vector<Repair>, std::greater<>> repairs_;
  std::vector<std::uint32_t> wanting_;
  std::uint32_t next_want_ = 1;

  double started_ = kNever;
  double flush_at_ = kNever;
  double tick_at_ = kNever;
  double beat_at_ = kNever;
  double digest_at_ = kNever;
  double detect_from_ = kNever;
  double grace_started_at_ = -kNever;
  bool leaving_ = false;
  int leaves_left_ = 0;
  double hellos_left_ = 0;
  double answers_left_ = 0;
  double answers_at_ = -1e9;
  double serve_left_ = 0;
  double serve_at_ = -1e9;
  double renewed_at_ = -kNever;
};

}  // namespace p2pkv::gossip
