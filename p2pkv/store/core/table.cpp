#include "table.hpp"

#include <algorithm>

#define XXH_INLINE_ALL
#include <xxhash.h>

namespace p2pkv::store {

Table::Table(uint64_t seed) : seed_(seed) { segments_.push_back(std::make_unique<Block*[]>(kSegment)); }

uint64_t Table::hash(std::string_view key) const { return XXH3_64bits_withSeed(key.data(), key.size(), seed_); }

size_t Table::bucket(uint64_t hash) const {
    const size_t unsplit = hash & mask_;
    return unsplit < split_ ? hash & (2 * mask_ + 1) : unsplit;
}

Block* Table::find(std::string_view key) const {
    for (Block* block = at(bucket(hash(key))); block != nullptr; block = block->next)
        if (block->key() == key) return block;
    return nullptr;
}

void Table::find_all(KeySpan keys, Block** out) const {
    constexpr size_t kBatch = 64;
    for (size_t first = 0; first < keys.size(); first += kBatch) {
        size_t left = std::min(kBatch, keys.size() - first), unresolved[kBatch];
        Block** heads[kBatch];
        for (size_t n = 0; n < left; ++n) __builtin_prefetch(heads[n] = &at(bucket(hash(keys[first + n]))));
        for (size_t n = 0; n < left; ++n)
            if (const Block* block = out[unresolved[n] = first + n] = *heads[n]) block->prefetch();
        while (left != 0) {  // advance all chains by one block
            size_t kept = 0;
            for (const size_t i : std::span(unresolved, left)) {
                if (out[i] == nullptr || out[i]->key() == keys[i] || (out[i] = out[i]->next) == nullptr) continue;
                out[i]->prefetch();
                unresolved[kept++] = i;
            }
            left = kept;
        }
    }
}

void Table::prefetch(std::string_view key) const { __builtin_prefetch(&at(bucket(hash(key)))); }

void Table::insert(Block& block) {
    if (size_ == buckets()) split_one();
    Block*& head = at(bucket(hash(block.key())));
    block.next = head;
    head = &block;
    ++size_;
}

void Table::reserve(size_t blocks) {
    while (buckets() < blocks) split_one();
}

void Table::erase(Block& block) {
    Block** link = &at(bucket(hash(block.key())));
    while (*link != &block) link = &(*link)->next;
    *link = block.next;
    block.next = nullptr;
    --size_;
}

void Table::split_one() {
    if (buckets() % kSegment == 0) segments_.push_back(std::make_unique<Block*[]>(kSegment));
    Block** stay = &at(split_);
    Block* block = *stay;
    Block** go = &at(buckets());
    const size_t bit = mask_ + 1;
    while (block != nullptr) {
        Block**& end = (hash(block->key()) & bit) != 0 ? go : stay;
        *end = block;
        end = &block->next;
        block = block->next;
    }
    *stay = *go = nullptr;
    if (++split_ > mask_) {
        mask_ = 2 * mask_ + 1;
        split_ = 0;
    }
}

}  // namespace p2pkv::store
