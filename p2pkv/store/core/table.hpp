// A hash table of one namespace's committed and reserved blocks, by key.
//
// A bucket is a cache line of blocks with a byte of each one's hash, so a lookup rarely reads any other block. The table
// grows by linear hashing (Litwin 1980): an insert splits at most one bucket, so the I/O threads never wait for a full
// rehash. It never shrinks.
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
            at(i).each(visit);
    }

  private:
    static constexpr size_t kSegment = 64;  // buckets that are allocated together: 4 KiB
    static constexpr size_t kWays = 6;
    static constexpr size_t kLoad = 3;  // the mean number of blocks per bucket

    struct Bucket {
        uint8_t tags[8] = {};  // 0 for a free way
        Block* blocks[kWays] = {};
        std::unique_ptr<Bucket> overflow;

        uint64_t matches(uint8_t tag) const;
        Block* find(uint8_t tag, std::string_view key) const;
        template <class Visit>
        void each(Visit&& visit) const {
            for (const Bucket* line = this; line != nullptr; line = line->overflow.get())
                for (Block* block : line->blocks)
                    if (block != nullptr) visit(*block);
        }
    };
    struct Segment {
        Bucket buckets[kSegment];
        static void* operator new(size_t) { return Slab<Segment>::allocate(1); }
        static void operator delete(void* segment) { Slab<Segment>::deallocate(static_cast<Segment*>(segment), 1); }
    };

    uint64_t hash(std::string_view key) const;
    size_t bucket(uint64_t hash) const;
    size_t buckets() const { return mask_ + 1 + split_; }
    Bucket& at(size_t bucket) const { return segments_[bucket / kSegment]->buckets[bucket % kSegment]; }
    void put(Block& block);
    void split_one();

    const uint64_t seed_;
    std::vector<std::unique_ptr<Segment>> segments_;
    size_t mask_ = kSegment - 1;  // the bucket count at the start of this round, minus one
    size_t split_ = 0;            // how many of those buckets have been split
    size_t size_ = 0;
};

}  // namespace p2pkv::store
