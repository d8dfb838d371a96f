#include "table.hpp"

#include <algorithm>
#include <bit>

#define XXH_INLINE_ALL
#include <xxhash.h>

namespace p2pkv::store {

namespace {

static_assert(std::endian::native == std::endian::little);

uint8_t tag_of(uint64_t hash) { return std::max<uint8_t>(1, static_cast<uint8_t>(hash >> 56)); }

int first_way(uint64_t matches) { return std::countr_zero(matches) / 8; }

}  // namespace

// Return a word with the top bit set in the byte of each way that has this tag.
uint64_t Table::Bucket::matches(uint8_t tag) const {
    constexpr uint64_t kOnes = 0x0101010101010101, kLow = 0x7f * kOnes;
    const uint64_t difference = std::bit_cast<uint64_t>(tags) ^ tag * kOnes;
    return ~(((difference & kLow) + kLow) | difference | kLow) & ((uint64_t{1} << 8 * kWays) - 1);
}

Block* Table::Bucket::find(uint8_t tag, std::string_view key) const {
    for (const Bucket* line = this; line != nullptr; line = line->overflow.get())
        for (uint64_t ways = line->matches(tag); ways != 0; ways &= ways - 1)
            if (Block* block = line->blocks[first_way(ways)]; block->key() == key) return block;
    return nullptr;
}

Table::Table(uint64_t seed) : seed_(seed) { segments_.push_back(std::make_unique<Segment>()); }

uint64_t Table::hash(std::string_view key) const { return XXH3_64bits_withSeed(key.data(), key.size(), seed_); }

size_t Table::bucket(uint64_t hash) const {
    const size_t is_split = (hash & mask_) < split_;  // unpredictable, so there is no branch on it
    return hash & (mask_ << is_split | 1);
}

Block* Table::find(std::string_view key) const {
    const uint64_t hashed = hash(key);
    return at(bucket(hashed)).find(tag_of(hashed), key);
}

void Table::find_all(KeySpan keys, Block** out) const {
    // A pipeline: prefetch a key's bucket, later its block, and still later compare the key.
    constexpr size_t kAhead = 16, kRing = 4 * kAhead;
    std::pair<const Bucket*, uint8_t> ring[kRing];
    for (size_t step = 0; step < keys.size() + 2 * kAhead; ++step) {
        if (step < keys.size()) {
            const uint64_t hashed = hash(keys[step]);
            ring[step % kRing] = {&at(bucket(hashed)), tag_of(hashed)};
            __builtin_prefetch(ring[step % kRing].first);
        }
        if (const size_t i = step - kAhead; i < keys.size()) {  // wraps around at the start
            const auto [line, tag] = ring[i % kRing];
            const uint64_t ways = line->matches(tag);
            __builtin_prefetch(ways != 0 ? static_cast<const void*>(line->blocks[first_way(ways)])
                                         : line->overflow != nullptr ? line->overflow.get() : line);
        }
        if (const size_t i = step - 2 * kAhead; i < keys.size()) out[i] = ring[i % kRing].first->find(ring[i % kRing].second, keys[i]);
    }
}

void Table::prefetch(std::string_view key) const { __builtin_prefetch(&at(bucket(hash(key)))); }

void Table::insert(Block& block) {
    reserve(size_ + 1);
    put(block);
    ++size_;
}

void Table::put(Block& block) {
    const uint64_t hashed = hash(block.key());
    Bucket* line = &at(bucket(hashed));
    for (; line->matches(0) == 0; line = line->overflow.get())
        if (line->overflow == nullptr) line->overflow = std::make_unique<Bucket>();
    const int way = first_way(line->matches(0));
    line->tags[way] = tag_of(hashed);
    line->blocks[way] = &block;
}

void Table::reserve(size_t blocks) {
    while (kLoad * buckets() < blocks) split_one();
}

void Table::erase(Block& block) {
    const uint64_t hashed = hash(block.key());
    --size_;
    for (Bucket *line = &at(bucket(hashed)), *before = nullptr;; before = line, line = line->overflow.get())
        for (uint64_t ways = line->matches(tag_of(hashed)); ways != 0; ways &= ways - 1) {
            const int way = first_way(ways);
            if (line->blocks[way] != &block) continue;
            line->tags[way] = 0;
            line->blocks[way] = nullptr;
            if (before != nullptr && std::bit_cast<uint64_t>(line->tags) == 0) before->overflow.reset(line->overflow.release());
            return;
        }
}

void Table::split_one() {
    if (buckets() % kSegment == 0) segments_.push_back(std::make_unique<Segment>());
    const Bucket old = std::exchange(at(split_), {});
    if (++split_ > mask_) {
        mask_ = 2 * mask_ + 1;
        split_ = 0;
    }
    for (const Block* block : at(split_).blocks)
        if (block != nullptr) __builtin_prefetch(block);  // for the next split
    old.each([&](Block& block) { put(block); });
}

}  // namespace p2pkv::store
