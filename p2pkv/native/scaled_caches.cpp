#include "scaled_caches.hpp"

#include <algorithm>
#include <chrono>

#include "../index/core/keys.hpp"

namespace p2pkv::curve {

namespace {

constexpr unsigned kSizeBits = 20;
constexpr uint64_t kSizeMask = (1 << kSizeBits) - 1, kPageBytes = 4096;
// Room for twenty seconds of a cell with 10,000 lookups a second.
constexpr size_t kQueuedBytesMax = 64 << 20, kEntryBytes = 128;
// The history of each learning cache. It is eight times the cell's memory at the initial stride.
constexpr size_t kKnownMax = 1 << 17;
// A million fingerprints in 4 MiB: 64 times the cell's memory at the initial stride.
constexpr unsigned kBucketBits = 17;
// Each eviction ranks all groups of leaves, so a full cache frees this share of its capacity at once.
constexpr double kEvictedShare = 1.0 / 128;
constexpr double kLongAgoS = 1e9;

uint64_t size_of(Sample block) { return (block & kSizeMask) * kPageBytes; }
// The rank is hashed again, so that the bits of sampled blocks, which all have low ranks, stay uniform.
uint64_t rank_of(Sample block) { return index::mix64(block) >> 32; }
uint64_t rank_limit(uint64_t slot_bytes, uint64_t stride_bytes) { return (slot_bytes << 32) / stride_bytes; }
size_t footprint(const Lookup& lookup) { return kEntryBytes + lookup.blocks.size() * sizeof(Sample); }

}  // namespace

void sample(std::span<const uint64_t> keys, uint64_t slot_bytes, uint64_t stride_bytes, std::vector<Sample>& out) {
    const uint64_t limit = rank_limit(slot_bytes, stride_bytes);
    for (const uint64_t key : keys)
        if (const Sample block = index::mix64(key) << kSizeBits | slot_bytes / kPageBytes; rank_of(block) < limit) out.push_back(block);
}

ScaledCaches::Cache::Cache(bool lru) : policy(lru ? 0 : kKnownMax) { policy.follow_lru(lru); }

uint64_t ScaledCaches::weight(Sample block) const { return std::max(size_of(block), stride_bytes_); }

bool ScaledCaches::add(std::vector<Lookup> lookups) {
    const std::lock_guard lock(mutex_);
    if (queued_bytes_ >= kQueuedBytesMax) return false;
    for (Lookup& lookup : lookups) {
        queued_bytes_ += footprint(lookup);
        queue_.emplace(lookup.at, std::move(lookup));
    }
    return true;
}

std::optional<Lookup> ScaledCaches::next(double until) {
    const std::lock_guard lock(mutex_);
    if (queue_.empty() || queue_.begin()->first > until) return std::nullopt;
    queued_bytes_ -= footprint(queue_.begin()->second);
    return std::move(queue_.extract(queue_.begin()).mapped());
}

Totals ScaledCaches::advance(double until, const std::vector<double>& capacities_bytes, double budget_s) {
    seen_.resize(1 << kBucketBits);
    while (sizes_.size() < capacities_bytes.size()) sizes_.push_back(std::make_unique<Size>());
    totals_.missed_tokens.resize(sizes_.size());
    totals_.filled.resize(sizes_.size());
    const auto deadline = std::chrono::steady_clock::now() + std::chrono::duration<double>(budget_s);
    while (std::optional<Lookup> lookup = next(until)) {
        replay(*lookup, capacities_bytes);
        if (std::chrono::steady_clock::now() > deadline) break;
    }
    return totals_;
}

void ScaledCaches::clear() {
    sizes_.clear();
    const std::lock_guard lock(mutex_);
    queue_.clear();
    queued_bytes_ = 0;
}

void ScaledCaches::replay(Lookup& lookup, const std::vector<double>& capacities_bytes) {
    now_ = std::max(now_, lookup.at);  // a batch may be late
    totals_.lookups += lookup.lookups;
    totals_.tokens += static_cast<double>(lookup.tokens);
    if (lookup.blocks.empty()) return;

    const uint64_t slot_bytes = size_of(lookup.blocks[0]), limit = rank_limit(slot_bytes, stride_bytes_);
    std::vector<Sample> chain;
    size_t in_engine = 0;
    for (size_t i = 0; i < lookup.blocks.size(); ++i) {
        const Sample block = lookup.blocks[i];
        if (size_of(block) != slot_bytes || rank_of(block) >= limit) continue;
        chain.push_back(block);
        in_engine += i < lookup.in_engine;
    }
    // The largest LRU cache knows most of a returning prompt, so the table is read only for the rest.
    Cache* const largest = sizes_.empty() ? nullptr : &sizes_.back()->orders[0];
    size_t seen = largest == nullptr ? 0 : largest->policy.cached_prefix(chain);
    for (size_t i = seen; i < chain.size(); ++i) __builtin_prefetch(&seen_[chain[i] >> (64 - kBucketBits)]);
    for (size_t i = seen; i < chain.size(); ++i)
        if (remember(chain[i])) seen = i + 1;  // a key implies its prefix
    const bool is_store = lookup.lookups == 0 && lookup.block_tokens != 0;
    if (chain.empty() || (is_store && seen == chain.size())) return;

    const uint64_t each_bytes = weight(chain[0]);
    const double one_in = static_cast<double>(each_bytes) / static_cast<double>(slot_bytes);
    const auto missed = [&](size_t cached) {
        return is_store ? 0 : static_cast<double>(chain.size() - std::max(cached, in_engine)) * one_in * lookup.block_tokens;
    };
    weight_max_ = std::max(weight_max_, each_bytes);
    if (lookup.block_tokens != 0) {
        totals_.sampled_blocks += static_cast<double>(chain.size());
        totals_.represented_blocks += static_cast<double>(chain.size()) * one_in;
    }
    totals_.new_tokens += missed(seen);
    for (size_t size = 0; size < capacities_bytes.size(); ++size)
        for (size_t order = 0; order < 2; ++order) {
            Cache& cache = sizes_[size]->orders[order];
            const size_t before = cache.policy.cached();
            if (is_store) {  // as ReuseAware.extend: this is no use of the earlier blocks
                const size_t cached = cache.policy.cached_prefix(chain);
                const auto head = static_cast<uint32_t>(cached), tail = static_cast<uint32_t>(chain.size() - cached);
                cache.policy.adopt(chain, {{head, 1, head, 0, 0, kLongAgoS, false}, {tail, 1, tail, 0, 0, 0, false}}, now_);
            } else {
                cache.policy.use(chain, now_);
            }
            const size_t added = cache.policy.cached() - before;
            totals_.missed_tokens[size][order] += missed(chain.size() - added);
            cache.bytes += added * each_bytes;
            if (static_cast<double>(cache.bytes) <= capacities_bytes[size]) continue;
            totals_.filled[size] = true;
            shrink(cache, capacities_bytes[size] * (1 - kEvictedShare), &cache == largest);
        }
}

// Mark a block as seen, and return whether it was seen before.
bool ScaledCaches::remember(Sample block) {
    Bucket& bucket = seen_[block >> (64 - kBucketBits)];
    const auto fingerprint = static_cast<uint32_t>(block >> kSizeBits) | 1U << 31;
    const auto place = std::find(bucket.begin(), bucket.end() - 1, fingerprint);
    const bool found = *place == fingerprint;
    std::move_backward(bucket.begin(), place, place + 1);
    bucket[0] = fingerprint;
    return found;
}

void ScaledCaches::shrink(Cache& cache, double capacity_bytes, bool remember_victims) {
    for (const auto limit = static_cast<uint64_t>(capacity_bytes); cache.bytes > limit;) {
        const std::vector<Sample> victims = cache.policy.evict(1 + (cache.bytes - limit - 1) / weight_max_, now_);
        if (victims.empty()) return;
        for (const Sample victim : victims) cache.bytes -= weight(victim);
        if (remember_victims)
            for (const Sample victim : victims) remember(victim);
    }
}

}  // namespace p2pkv::curve
