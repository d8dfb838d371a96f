#include "shadow.hpp"

#include <algorithm>
#include <cmath>

namespace p2pkv::store {

namespace {

// The approximate size of each simulated cache. It bounds their memory, and still covers hundreds of long prompts.
constexpr size_t kShadowBlocks = 1 << 15;

}  // namespace

// The lead halves each time that the cache's contents are replaced: older hits say little about the current order.
ShadowCaches::ShadowCaches(size_t capacity, size_t known_max)
    : one_in_(1 + capacity / kShadowBlocks),
      half_life_blocks_(static_cast<double>(std::max<size_t>(1, capacity / one_in_))),
      learned_(known_max / one_in_),
      lru_(0) {
    lru_.follow_lru(true);
}

void ShadowCaches::use(const std::vector<LeafPolicy::Key>& chain, double now) {
    std::vector<LeafPolicy::Key> sample;
    for (const LeafPolicy::Key key : chain)
        if ((key * 0x9e3779b97f4a7c15 >> 32) % one_in_ == 0) sample.push_back(key);
    const auto lru_hits = static_cast<double>(lru_.cached_prefix(sample));
    lead_ *= std::exp2((lru_hits - static_cast<double>(sample.size())) / half_life_blocks_);
    lead_ += static_cast<double>(learned_.cached_prefix(sample)) - lru_hits;
    learned_.use(sample, now);
    lru_.use(sample, now);
}

void ShadowCaches::shrink(size_t cached, double now) {
    for (LeafPolicy* cache : {&learned_, &lru_})
        if (cache->cached() > cached / one_in_) cache->evict(cache->cached() - cached / one_in_, now);
}

}  // namespace p2pkv::store
