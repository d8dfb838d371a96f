// A FlatMap that grows by splitting one shard at a time (linear hashing), so no insertion rehashes millions of keys.
#pragma once

#include "flat_map.hpp"

namespace p2pkv::index {

template <class Value>
class ShardedMap {
 public:
  std::size_t size() const { return size_; }
  const Value* find(Key key) const { return shards_[shard_of(key)].find(key); }
  [[gnu::always_inline]] void prefetch(Key key) const { shards_[shard_of(key)].prefetch(key); }

  /// The key must be absent.
  void insert(Key key, Value value) {
    shards_[shard_of(key)].insert(key, value);
    if (++size_ > kShardKeys * shards_.size()) split();
  }

  /// The key must be present.
  void erase(Key key) {
    shards_[shard_of(key)].erase(key);
    --size_;
  }

 private:
  // A shard has up to twice the mean. They all fill at the same pace, so each gets its final size at once: otherwise they
  // would all resize together.
  static constexpr std::size_t kShardKeys = 15'000, kShardCells = 1 << 16;

  std::size_t shard_of(Key key) const {
    const std::size_t shard = (key * multiplier_ >> 40U) & (2 * base_ - 1);
    return shard < shards_.size() ? shard : shard - base_;
  }

  void split() {
    const std::size_t next = shards_.size() - base_;
    FlatMap<Value> emptied(kShardCells);
    shards_.emplace_back(kShardCells);
    base_ = std::bit_floor(shards_.size());
    std::exchange(shards_[next], std::move(emptied)).for_each([&](Key key, Value value) { shards_[shard_of(key)].insert(key, value); });
  }

  std::vector<FlatMap<Value>> shards_ = std::vector<FlatMap<Value>>(1);
  std::size_t base_ = 1;  // the largest power of two that does not exceed the number of shards
  std::size_t size_ = 0;
  std::uint64_t multiplier_ = random_seed() | 1U;
};

}  // namespace p2pkv::index
