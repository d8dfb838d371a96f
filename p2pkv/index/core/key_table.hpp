// A hash table from keys to their positions in the pages. It grows and shrinks by one cache line at a time.
//
// It uses linear hashing (Litwin, 1980): buckets are split one at a time, so there is never a full rehash. A bucket is
// a cache line of 10 positions, each with a 16-bit tag from its key's hash. A miss usually ends in that line, and a hit
// next reads the key's page, which the caller needs anyway. Full buckets chain overflow lines. The table takes about
// 12 bytes per key.
//
// The keys themselves are stored in the pages. `seed` randomizes the buckets, so that clients cannot craft collisions.
#pragma once

#include <bit>
#include <cstdint>

#include "chunks.hpp"
#include "pages.hpp"

namespace p2pkv::index {

class KeyTable {
 public:
  KeyTable(const Pages& pages, std::uint64_t seed);

  Position find(Key key) const;
  /// Forced inline, because gcc considers a function that only prefetches free of side effects and drops its calls.
  [[gnu::always_inline]] void prefetch(Key key) const { __builtin_prefetch(&lines_[bucket_of(hash_of(key))]); }

  /// Reserves memory so that `more` insertions cannot fail. Throws std::bad_alloc. The change is invisible to readers,
  /// so a writer can call this before it takes the readers' lock.
  void reserve(std::size_t more);
  /// Inserts a key that is not in the table yet.
  void insert(Key key, Position position);
  /// Erases a key, which must be in the table at `position`.
  void erase(Key key, Position position);
  /// Updates the position of a key that has moved to another page.
  void move(Key key, Position from, Position to);

  /// Releases the memory after the last bucket.
  void shrink() noexcept { lines_.release_from(buckets_ + 1); }

  std::size_t keys() const { return keys_; }
  std::size_t capacity() const { return buckets_ * kPlaces; }
  std::size_t bytes() const { return (buckets_ + overflow_used_) * sizeof(Line); }

 private:
  static constexpr std::uint32_t kPlaces = 10;
  static constexpr std::size_t kFirstBuckets = 16;
  // Average keys per bucket above which the table grows, and below which it shrinks.
  static constexpr std::size_t kFull = 6, kSparse = 3;
  static constexpr unsigned kLineBits = 28;

  struct alignas(64) Line {
    std::uint16_t tags[kPlaces];
    std::uint32_t count : 4;
    std::uint32_t next : 28;  // index + 1 of the overflow line, or 0; only a full line has one
    Position positions[kPlaces];
  };
  static_assert(sizeof(Line) == 64);
  struct Spot {
    Line* line;
    std::uint32_t place;
  };

  std::uint64_t hash_of(Key key) const { return mix64(key ^ seed_); }
  static std::uint16_t tag_of(std::uint64_t hash) { return static_cast<std::uint16_t>(hash >> 48U); }
  /// Buckets that have been split use one more bit of the hash.
  std::size_t bucket_of(std::uint64_t hash) const {
    const std::size_t bucket = hash & (2 * base_buckets_ - 1);
    return bucket < buckets_ ? bucket : bucket - base_buckets_;
  }
  Line& overflow(std::uint32_t next) { return overflow_[next - 1]; }

  Spot spot_of(Key key, Position position);
  void resize(std::size_t buckets);
  void redistribute(std::size_t bucket);
  void put(std::size_t bucket, std::uint16_t tag, Position position);
  std::uint32_t allocate_line();
  void free_line(std::uint32_t next);

  const Pages& pages_;
  const std::uint64_t seed_;
  Chunks<Line, 15, kLineBits> lines_;  // one per bucket; those after the last bucket are empty
  Chunks<Line, 14, kLineBits> overflow_;
  std::uint32_t free_ = 0;        // head of the free list of overflow lines, linked through `next`
  std::size_t overflow_top_ = 0;  // overflow lines from here on have never been used
  std::size_t overflow_used_ = 0;
  std::size_t buckets_ = kFirstBuckets;
  std::size_t base_buckets_ = kFirstBuckets;  // the largest power of two that does not exceed buckets_
  std::size_t keys_ = 0;
};

}  // namespace p2pkv::index
