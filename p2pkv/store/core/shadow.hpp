// Compares the learned eviction order with LRU on the live traffic, in two small simulated caches.
//
// The learned model lags when traffic changes, and can then do worse than LRU. The real cache follows whichever of the two
// has had more hits recently. Both simulate a fixed sample of the keys, which is itself a set of chains (spatial sampling,
// Waldspurger et al., FAST 2015).
#pragma once
#include "leaf_policy.hpp"

namespace p2pkv::store {

class ShadowCaches {
  public:
    // `capacity` and `known_max` are those of the real cache, in blocks.
    ShadowCaches(size_t capacity, size_t known_max);

    // Play a request in both caches.
    void use(const std::vector<LeafPolicy::Key>& chain, double now);
    // Shrink both caches to match a real cache that now holds `cached` blocks.
    void shrink(size_t cached, double now);
    // The recent hits of the learned order minus those of LRU, in blocks of the real cache.
    double lead() const { return lead_ * static_cast<double>(one_in_); }

  private:
    const size_t one_in_;
    const double half_life_blocks_;
    LeafPolicy learned_;
    LeafPolicy lru_;
    double lead_ = 0;  // the learned order's hits minus LRU's, decayed
};

}  // namespace p2pkv::store
