// The unpublished changes of an ownership log: the latest change of each key that differs from its published tier.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include "flat_map.hpp"
#include "keys.hpp"

namespace p2pkv::index {

class Pending {
 public:
  /// Packed keys, indexed by tier. Index 0 holds the removed keys.
  using Groups = std::array<std::string, kTierMax + 1>;

  Pending() = default;
  Pending(Pending&&) = default;
  Pending& operator=(Pending&&) = default;

  /// Records that a key is now in `tier` and was last published in `published`. The change may be published at `due`,
  /// unless an earlier change of the key is pending, whose time is kept. Removals may be published at once.
  void record(Key key, std::uint32_t tier, std::uint32_t published, double due);

  [[gnu::always_inline]] void prefetch(Key key) const { places_.prefetch(key); }

  /// Dequeues at most `room` changes in batches of `most`: the oldest removals first, then the newest additions that
  /// are due. Additions take at most half of `room`.
  std::vector<Groups> take(double now, std::size_t room, std::size_t most);

  /// Queues the previously published entries `before` for immediate publication. Pending changes override them.
  void restart(const std::vector<std::pair<std::uint32_t, Keys>>& before);

  /// Returns the keys that wait to be published in each tier. Removals are omitted.
  Groups additions() const;

  /// Returns how much the number of published entries in each tier will change. Index 0 is meaningless.
  const std::array<std::int64_t, kTierMax + 1>& growth() const { return growth_; }

  std::size_t size() const { return places_.size(); }

 private:
  struct Change {
    Key key;
    std::uint32_t tier;
    std::uint32_t published;
    double due;
    bool ended() const { return tier == published; }
  };
  /// A queue whose elements keep their addresses. A change that has ended leaves a gap until `tidy` removes it.
  struct Changes {
    std::deque<Change> queue;
    std::size_t gaps = 0;
  };

  Changes& list_of(const Change& change) { return change.tier == 0 ? removals_ : additions_; }
  void put(Change change);
  void end(Change& change);
  void tidy(Changes& list);
  void close_gaps(Changes& list, std::size_t first);
  void count(const Change& change, int sign) {
    growth_[change.tier] += sign;
    growth_[change.published] -= sign;
  }

  Changes removals_, additions_;  // oldest first
  FlatMap<Change*> places_;
  std::array<std::int64_t, kTierMax + 1> growth_{};
};

}  // namespace p2pkv::index
