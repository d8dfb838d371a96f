// The index keys of the blocks that are evicted last, each until a deadline. Not thread-safe.
//
// A key needs no stored block, so its protection applies however and whenever the block arrives.
#pragma once
#include <array>
#include <map>
#include <vector>

#include "../../index/core/flat_map.hpp"
#include "../../index/core/index_key.hpp"
#include "block.hpp"

namespace p2pkv::store {

class Protections {
  public:
    bool empty() const { return size_ == 0; }

    // Protect a key until at least a positive time. Returns false if the table is full.
    bool add(uint64_t key, double until) {
        auto& shard = shards_[shard_of(key)];
        if (const Entry* known = shard.find(key)) {
            if (known->until < until) shard.exchange(key, {until, known->block});
            return true;
        }
        if (size_ == kKeysMax) return false;
        shard.insert(key, {until});
        due_[until].push_back(key);
        ++size_;
        return true;
    }
    // Return whether a block is protected, and if so link it to its key. If keys collide, only the first block is.
    bool covers(Block& block) {
        if (block.covered) return true;
        const uint64_t key = key_of(block);
        auto& shard = shards_[shard_of(key)];
        const Entry* entry = shard.find(key);
        if (entry == nullptr || entry->block != nullptr || block.state != State::live) return false;
        shard.exchange(key, {entry->until, &block});
        return block.covered = true;
    }
    // Unlink a block that stops being live.
    void forget(Block& block) {
        if (!block.covered) return;
        block.covered = false;
        const uint64_t key = key_of(block);
        auto& shard = shards_[shard_of(key)];
        shard.exchange(key, {shard.find(key)->until});
    }
    // End the protections that are due, and call `on_end` with each linked block, a prompt's last one first.
    template <class OnEnd>
    void expire(double now, OnEnd&& on_end) {
        while (!due_.empty() && due_.begin()->first <= now) {
            const auto keys = due_.extract(due_.begin());
            std::vector<Block*> ended;
            for (const uint64_t key : keys.mapped()) {
                auto& shard = shards_[shard_of(key)];
                const auto [until, block] = *shard.find(key);
                if (until > now) {
                    due_[until].push_back(key);
                    continue;
                }
                shard.erase(key);
                --size_;
                if (block != nullptr) ended.emplace_back(block)->covered = false;
            }
            for (; !ended.empty(); ended.pop_back()) on_end(*ended.back());
        }
    }

  private:
    static constexpr size_t kKeysMax = 2'000'000;  // about 120 MB

    struct Entry {
        double until = 0;
        Block* block = nullptr;
        bool operator==(const Entry&) const = default;
    };

    static uint64_t key_of(const Block& block) { return index::index_key(block.space_id, block.key()); }
    static size_t shard_of(uint64_t key) { return key * 0x9e3779b97f4a7c15 >> 58; }

    std::array<index::FlatMap<Entry>, 64> shards_;  // each grows on its own, so that a resize is short
    std::map<double, std::vector<uint64_t>> due_;   // each key once, at or before its deadline
    size_t size_ = 0;
};

}  // namespace p2pkv::store
