// A local replica of the entries of one owner incarnation, built from the owner's log.
//
//  1. The set is empty at sequence number 0. Each delta with keys increments the number and carries the checksum of the
//     resulting set. A delta without keys repeats the current number and checksum.
//  2. The replica advances only to sequence numbers that the owner itself announced. A relayed delta is buffered until
//     the sequence reaches such a number, and the checksum there must match the owner's.
//  3. After a checksum mismatch the replica is DIVERGED, and unusable until a snapshot replaces it.
//  4. Any member may send a snapshot. It is accepted only if it is complete, matches its own checksum, and does not
//     contradict the owner. It is not verified until the owner has announced that checksum, or a later one that matches
//     after the following deltas.
//
// Uses no clock and sends nothing. Writes to one slot of the entries. All buffers are bounded.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "../../index/core/entries.hpp"
#include "messages.hpp"

namespace p2pkv::gossip {

/// The effect of a message on a replica.
struct Outcome {
  bool advanced = false;  // the replica moved to a new sequence number
  bool verified = false;    // the replica matched a checksum that the owner announced
  bool diverged = false;  // the replica differs from the owner's set
  bool refused = false;   // a snapshot had a wrong checksum, or the owner exceeded its entry limit
  bool full = false;      // the entries could not be stored
};

/// An inclusive range of missing sequence numbers. It is empty if `to` < `from`.
struct Hole {
  std::uint64_t from = 1, to = 0;
  std::uint64_t size() const { return to < from ? 0 : to - from + 1; }
};

class Replica {
 public:
  static constexpr std::size_t kHeldMax = 128;
  static constexpr std::size_t kTail = 4;

  Replica(index::Entries& entries, std::uint32_t slot, std::size_t entries_max)
      : entries_(entries), slot_(slot), entries_max_(entries_max) {}

  /// Returns the sequence number of the last applied delta or snapshot.
  std::uint64_t seq() const { return seq_; }
  /// Returns the highest sequence number that the owner itself has announced.
  std::uint64_t announced_seq() const { return announced_seq_; }
  /// Returns whether the replica matches the checksum that the owner announced for seq().
  bool verified() const { return verified_ && !diverged_; }
  bool diverged() const { return diverged_; }
  /// Returns whether the replica is verified at the owner's latest announced number. False until the owner's first delta.
  bool current() const { return owner_seen_ && verified() && seq_ == announced_seq_; }
  /// Returns the number of the last relayed delta that awaits the owner's confirmation, or 0 if there is none.
  std::uint64_t unconfirmed() const { return held_.empty() || held_.rbegin()->first <= announced_seq_ ? 0 : held_.rbegin()->first; }
  /// Returns whether the owner has announced deltas that are not applied yet.
  bool behind() const { return announced_seq_ > seq_; }
  /// Returns the first range of missing deltas, given that the log reaches at least `known`.
  Hole hole(std::uint64_t known) const;

  /// Applies or buffers a delta. `direct`: the owner sent it. `holder` owns the bytes that the delta points into.
  Outcome receive(const Delta& delta, const Payload& holder, bool direct);
  Outcome install(const Snapshot& part, const Payload& holder);
  /// Returns whether a snapshot has been partly received.
  bool assembling() const { return assembly_ != nullptr && assembly_->missing != 0; }

  /// Returns the body of a recently applied delta for relaying, or an empty view if it is no longer kept.
  std::string_view tail(std::uint64_t seq) const;

 private:
  struct Held {
    Payload holder;
    std::string_view body;
    bool direct;
  };
  struct Kept {
    std::uint64_t seq;
    Payload holder;
    std::string_view body;
  };
  struct Assembly {
    std::uint64_t seq, checksum;
    std::vector<bool> received;
    std::size_t missing;
    std::vector<index::TierKeys> groups;
    std::vector<Payload> holders;
    std::size_t keys = 0;
    std::uint64_t sum = 0;
  };

  bool apply(const Delta& delta, const Payload& holder, Outcome& out);
  void compare(std::uint64_t checksum, Outcome& out);
  void advance(Outcome& out);
  void finish(Outcome& out);
  void drop_held();

  index::Entries& entries_;
  std::uint32_t slot_;
  bool owner_seen_ = false;  // a delta has arrived directly from the owner
  bool verified_ = true;  // the set is known to be empty at sequence number 0
  bool diverged_ = false;
  std::uint64_t seq_ = 0;
  std::uint64_t announced_seq_ = 0;
  std::uint64_t announced_checksum_ = 0;
  std::size_t entries_max_;
  std::map<std::uint64_t, Held> held_;
  std::vector<Kept> tail_;
  std::unique_ptr<Assembly> assembly_;
};

}  // namespace p2pkv::gossip
