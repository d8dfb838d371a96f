// The unpublished changes of an ownership log: the difference between the entries that it has published and recorded.
//
// Both sets are nodes of one index, so a prompt that moves between tiers costs one probe per page, not per key. The queues
// only give the order. A queued key is stale, and is skipped, if its change has since been cancelled or published.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <span>
#include <string>
#include <vector>

#include "prefix_index.hpp"

namespace p2pkv::index {

class Pending {
 public:
  static constexpr std::uint32_t kPublished = 0, kRecorded = 1;

  struct Batch {
    std::uint64_t checksum = 0;                  // of the published entries after this batch
    std::array<std::string, kTierMax + 1> keys;  // packed, by tier; index 0 holds the removed keys
  };

  /// `sets` must be empty and outlive this object. Nothing else may write to it, and no other thread may read it.
  explicit Pending(PrefixIndex& sets);

  /// Records that keys are now in `tier`. A change may be published at `due`, or at the time of an earlier change of its
  /// key that is still queued. Removals may be published at once.
  void record(const Keys& keys, std::uint32_t tier, double due);

  /// Publishes at most `room` changes in batches of `most`: the oldest removals first, then the newest additions that
  /// are due. Additions take at most half of `room`.
  std::vector<Batch> publish(double now, std::size_t room, std::size_t most);

  /// Empties the published set, whose keys are `before`, and queues the unchanged ones for immediate publication.
  void restart(const Keys& before);

  std::size_t size() const { return size_; }
  /// Returns the number of queued keys, including stale ones.
  std::size_t queued() const { return queued_; }

 private:
  using Span = std::span<const Key>;
  enum class Change { kNone, kRemoval, kAddition };
  /// Keys with equal tiers in each set. They are either adjacent in one page, and so distinct, or all unknown.
  struct Run : KeyRun {
    std::uint32_t published = 0, recorded = 0;
    Change change() const { return recorded == published ? Change::kNone : recorded == 0 ? Change::kRemoval : Change::kAddition; }
  };
  struct Chunk {
    double due;
    std::vector<Key> keys;
  };
  using Queue = std::deque<Chunk>;  // oldest first
  struct Taken {
    Key key;
    std::uint32_t from, to;
  };

  template <class Visit>
  void each_run(Span keys, Visit&& visit);
  std::size_t move(std::uint32_t node, const KeyRun& run, std::uint32_t tier);
  void enqueue(Queue& queue, Span keys, double due);
  void take(Span keys, Change change, std::vector<Taken>& taken);
  std::vector<Taken> take_additions(double now, std::size_t room);
  std::vector<Taken> take_removals(std::size_t room);
  void drop_stale(Queue& queue, Change change, bool repeated_too);

  PrefixIndex& sets_;
  Queue removals_, additions_;
  std::size_t size_ = 0, queued_ = 0;
};

}  // namespace p2pkv::index
