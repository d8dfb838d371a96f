// Replays a sample of a cell's lookups in small simulated caches, which stand for several sizes of the cell's memory.
//
// A block is sampled by its hash, with a probability of its size divided by the stride. Each sampled block thus stands for
// one stride of bytes, or for itself if it is larger, and a cache's length does not depend on the models' block sizes.
#pragma once
#include <array>
#include <mutex>
#include <span>

#include "leaf_policy.hpp"

namespace p2pkv::curve {

// A sampled block: 44 bits of its hash, then its size in pages. This is a wire format (docs/protocol.md).
using Sample = uint64_t;

// Append the sampled blocks among index keys to `out`. The sample of a stride includes that of every larger stride.
void sample(std::span<const uint64_t> keys, uint64_t slot_bytes, uint64_t stride_bytes, std::vector<Sample>& out);

// See SampledLookup in p2pkv/wire/curve.py.
struct Lookup {
    double at;
    uint32_t lookups;
    uint64_t tokens;
    uint32_t block_tokens, in_engine;
    std::vector<Sample> blocks;
};

// Cumulative counts. `lookups` and `tokens` are exact.
struct Totals {
    double lookups = 0, tokens = 0;
    double sampled_blocks = 0, represented_blocks = 0;
    double new_tokens = 0;  // missed with unlimited memory
    std::vector<std::array<double, 2>> missed_tokens;  // for each size: in LRU order, and in the learned order
    std::vector<bool> filled;
};

// `add` may run beside the other methods, which must not run beside each other.
class ScaledCaches {
  public:
    explicit ScaledCaches(uint64_t stride_bytes) : stride_bytes_(stride_bytes) {}

    // Queue lookups that were sampled at this stride or a smaller one. Returns false and adds none if the queue is full.
    bool add(std::vector<Lookup> lookups);
    // Replay the queued lookups up to the time `until` in order, in caches of these sizes. Stops after `budget_s`.
    Totals advance(double until, const std::vector<double>& capacities_bytes, double budget_s);
    // Free the caches, which can take a tenth of a second.
    void clear();

  private:
    struct Cache {
        explicit Cache(bool lru);
        store::LeafPolicy policy;
        uint64_t bytes = 0;
    };
    struct Size {
        std::array<Cache, 2> orders{Cache(true), Cache(false)};
    };
    using Bucket = std::array<uint32_t, 8>;  // fingerprints, most recently used first

    std::optional<Lookup> next(double until);
    void replay(Lookup& lookup, const std::vector<double>& capacities_bytes);
    bool remember(Sample block);
    void shrink(Cache& cache, double capacity_bytes, bool remember_victims);
    uint64_t weight(Sample block) const;

    const uint64_t stride_bytes_;
    std::mutex mutex_;  // guards the next two
    std::multimap<double, Lookup> queue_;
    size_t queued_bytes_ = 0;

    std::vector<std::unique_ptr<Size>> sizes_;
    std::vector<Bucket> seen_;  // with the largest LRU cache, stands for unlimited memory
    uint64_t weight_max_ = 1;
    double now_ = 0;
    Totals totals_;
};

}  // namespace p2pkv::curve
