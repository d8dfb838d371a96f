// A hash table of one namespace's committed and reserved blocks, by key.
//
// It uses chaining and grows by linear hashing (Litwin 1980). An insert splits at most one bucket, so the I/O threads never
// wait for a full rehash. It takes 8 bytes per bucket, has about one bucket per block, and never shrinks.
#pragma once
#include <memory>
#include <span>
#include <string_view>
#include <vector>

#include "block.hpp"

namespace p2pkv::store {

using KeySpan = std::span<const std::string_view>;

class Table {
  public:
    // `seed` prevents clients from choosing keys that collide.
    explicit Table(uint64_t seed);

    Block* find(std::string_view key) const;  // null on a miss
    void insert(Block& block);                // the key must not be in the table
    void erase(Block& block);                 // the block must be in the table
    void reserve(size_t blocks);              // growing is much cheaper while the table is empty
    size_t size() const { return size_; }

    // Write each key's block, or null, to `out`. The cache misses of neighboring keys overlap.
    void find_all(KeySpan keys, Block** out) const;
    void prefetch(std::string_view key) const;

    // Visit every block, in any order. `visit` must not modify the table.
    template <class Visit>
    void each(Visit&& visit) const {
        for (size_t i = 0; i < buckets(); ++i)
            for (Block* block = at(i); block != nullptr; block = block->next) visit(*block);
    }

  private:
    static constexpr size_t kSegment = 256;  // buckets that are allocated together: 2 KiB
    using Segment = std::unique_ptr<Block*[]>;

    uint64_t hash(std::string_view key) const;
    size_t bucket(uint64_t hash) const;
    size_t buckets() const { return mask_ + 1 + split_; }
    Block*& at(size_t bucket) const { return segments_[bucket / kSegment][bucket % kSegment]; }
    void split_one();

    const uint64_t seed_;
    std::vector<Segment> segments_;
    size_t mask_ = kSegment - 1;  // the bucket count at the start of this round, minus one
    size_t split_ = 0;            // how many of those buckets have been split
    size_t size_ = 0;
};

}  // namespace p2pkv::store
