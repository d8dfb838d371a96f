// Remembers when and why a sample of keys left the index, so that a later miss can be explained (docs/hit-rate.md).
//
// The table has a fixed size. A bucket is one cache line, and replaces its oldest record. Not thread-safe.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "keys.hpp"
#include "sampling.hpp"

namespace p2pkv::index {

/// The last thing that is known about a key. kComputed: it was missed before, and has not left the index since.
enum class Fate : std::uint32_t { kUnknown, kComputed, kLost, kEvicted };

/// Whether a key has left the index. The values are those of `Departure` in agent/misses/checkpoints.py.
enum class Departure : std::uint8_t { kNotSampled, kNone, kDeparted };

/// The sampled keys of one query, by fate.
struct Fates {
  std::vector<std::uint32_t> counts;  // by Fate; from kEvicted on, one per age bucket
  double evicted_age_s = 0;           // summed over the evicted keys
};

class History {
 public:
  /// `ages_s` has the ascending upper bounds of the age buckets.
  History(std::size_t records, std::vector<double> ages_s, std::uint64_t seed);

  /// Sets the time, in seconds since the history began.
  void set_time(double now_s);
  /// Records one key in at least `stride`, and so few that the table covers several times a cell of `blocks`. Queries
  /// use the coarsest sample of the last hours, because the additional keys of a finer one have no records yet.
  void fit(double blocks, double stride);
  double stride() const { return queried_.stride(); }
  /// Returns the age up to which records are typically kept.
  double reach_s() const;

  bool is_recorded(Key key) const { return recorded_.selects(Sampler::rank_of(key)); }
  bool is_queried(Key key) const { return queried_.selects(Sampler::rank_of(key)); }
  void prefetch(Key key) const { __builtin_prefetch(&buckets_[bucket_of(hash(key))], 1); }
  void record(Key key, Fate fate);
  Fates no_fates() const;
  /// Adds a key's fate to `fates`. An unknown key becomes kComputed.
  void count_miss(Key key, Fates& fates);
  /// Returns whether the key's record says that it was lost or evicted.
  bool has_departed(Key key) const;

 private:
  struct Record {
    std::uint32_t tag;
    std::uint32_t ticks : 30;  // wraps after four years
    std::uint32_t fate : 2;    // kUnknown if the record is free
  };
  struct alignas(64) Bucket {
    std::array<Record, 8> records;  // newest first
  };

  std::uint64_t hash(Key key) const { return mix64(key ^ seed_); }
  std::size_t bucket_of(std::uint64_t hash) const { return (hash >> 32U) * buckets_.size() >> 32U; }
  const Record* find(Key key) const;
  double age_s(const Record& record) const;

  std::vector<Bucket> buckets_;
  const std::vector<double> ages_s_;
  const std::uint64_t seed_;
  Sampler recorded_, queried_;
  double period_began_s_ = 0;
  double period_stride_ = 1;     // the largest recorded stride since then
  double complete_since_s_ = 0;  // since when all keys of the queried sample are recorded
  double now_s_ = 0;
  std::uint32_t ticks_ = 0;
  double forgotten_at_s_ = 0;  // moving average of the times of the replaced records; a free one counts as 0
};

}  // namespace p2pkv::index
