// The reuse-aware eviction policy: evicts the leaf block with the fewest expected hits per second of memory held.
//
// A block is useful only while its whole prefix is cached, so only leaves are evicted and prompts shrink from their ends.
// The value of each leaf is learned (reuse.hpp). p2pkv/store/eviction/policy.py defines the interface.
#pragma once
#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <tuple>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include "reuse.hpp"

namespace p2pkv::store {

// The choice is exact, at the resolution of kinds and age steps: no remaining leaf has a lower value than a victim. Not
// thread-safe.
//
// Leaves with the same kind and age step form a group, sorted by last use. `use` does work per run of its chain, and
// `evict` per group.
class LeafPolicy {
  public:
    using Key = uint64_t;  // identifies a block together with its prefix

    // `known_max` limits the keys kept in the history, cached or not.
    explicit LeafPolicy(size_t known_max) : known_max_(known_max) {
        runs_.reserve(known_max / 8);  // growing later would take tens of milliseconds at once
    }
    LeafPolicy(const LeafPolicy&) = delete;  // runs point to root_
    LeafPolicy& operator=(const LeafPolicy&) = delete;

    // Record that a request used all blocks of a chain, which now count as cached.
    void use(const std::vector<Key>& chain, double now);
    // Remove and return `count` victims, or all cached blocks if there are fewer.
    std::vector<Key> evict(size_t count, double now);
    // Until a time, evict a chain's cached prefix only after all other blocks. This counts no use. Victims that the store
    // still has (see `watch_queue`) are cached again. Returns the length of the prefix.
    size_t protect(const std::vector<Key>& chain, double until, double now);
    // Set whether a hybrid model can resume after this block. The blocks since the previous anchor are useless without it,
    // so they are evicted with it, even beyond `count`.
    void set_anchor(Key key, bool is_anchor);
    // If set, a leaf's value depends on its age alone, so the policy evicts in LRU order. It keeps learning.
    void follow_lru(bool follow) { follow_lru_ = follow; }
    size_t known() const { return known_; }
    size_t cached() const { return cached_; }
    // Return how many leading blocks of a chain are cached.
    size_t cached_prefix(const std::vector<Key>& chain) const;

    // ---- moving prompts between the caches of a pool. Values are in expected reuses per second.

    // What the policy knows about consecutive blocks of a chain. It determines their value.
    struct Usage {
        uint32_t blocks, uses, put, generation;
        double gap_s, idle_s;
        bool ends_prompt;
    };
    // A prompt that is close to eviction. Its first `shared` blocks also serve other prompts.
    struct Branch {
        std::vector<Key> chain;
        std::vector<Usage> usage;
        size_t shared;
        double value;  // the mean of the other blocks
        bool adopted;  // it has moved since its last use
    };
    // Count an evicted block among the next victims for as long as `is_queued` says that the store still has it.
    void watch_queue(std::function<bool(Key)> is_queued) { is_queued_ = std::move(is_queued); }
    // Return the mean value of the `count` victims that follow the next `skipped` ones.
    double price(size_t count, double now, size_t skipped = 0);
    // Return up to `most` prompts that have blocks among the next `count` victims, in eviction order.
    std::vector<Branch> next_victims(size_t count, size_t most, double now);
    // Return how many leading blocks of a chain other cached conversations continue.
    size_t shared_prefix(const std::vector<Key>& chain);
    // Return the value of blocks with this history.
    double value(const Usage& usage) const;
    ReuseModel& model() { return reuse_; }
    // Cache a chain with the history that it had in another cache. `usage` must cover the chain exactly.
    void adopt(const std::vector<Key>& chain, const std::vector<Usage>& usage, double now);
    // Do what `adopt` does for new blocks after the block `last`, without visiting the earlier ones. Returns false and
    // changes nothing unless `last` is cached, has no successor, and ended an `adopt` or `grow` since the last snapshot.
    bool grow(Key last, std::vector<Key> keys, const Usage& usage, double now);
    // Stop caching the blocks of a chain from position `first`, because another cache now observes their reuse.
    void release(const std::vector<Key>& chain, size_t first, double now);
    // Stop caching the prompts whose blocks `is_unwanted` flags, up to about `most` blocks. Returns their keys.
    std::vector<Key> release_if(const std::function<bool(Key)>& is_unwanted, size_t most, double now);

    // ---- surviving a restart (leaf_snapshot.cpp)

    // Start a snapshot of the cached blocks' history as of now. The policy may be used while the snapshot is read.
    void begin_snapshot();
    // Return roughly the next `bytes` of the snapshot, which may be none, or nullopt after its end.
    std::optional<std::string> read_snapshot(size_t bytes);
    // Load a snapshot into an empty policy. Throws std::invalid_argument if it is damaged; discard the policy then.
    void restore(std::string_view snapshot, double now);
    // Stop caching the end of each prompt, back to its last stored block. Returns one byte per key: 1 if it is cached.
    std::vector<uint8_t> reconcile(const std::vector<Key>& stored, double now);

  private:
    // Consecutive blocks of a chain that have always been used together. The first `cached` of them are cached.
    struct Run {
        uint64_t id;
        std::vector<Key> keys;
        Run* before;
        uint32_t generation;  // how many requests have extended the chain, including the one that added this run
        size_t put;           // how many blocks that request added
        size_t cached = 0;
        uint32_t children = 0;
        uint32_t cached_children = 0;
        uint32_t uses = 0;
        double used_s = 0;
        double gap_s = 0;   // time between the last two uses; after the first use, the prefix's idle time before it
        uint64_t use_seq = 0;  // sequence number of the last use; within a chain, the tail has the lowest
        double protected_until = 0;  // 0 if unprotected; it selects the leaf group, so it changes only outside of one
        bool ends_prompt = false;  // at its last use
        bool observed = false;  // its next use would be seen here, so its idle time counts towards the model
        bool adopted = false;  // another cache gave it up, and it has not been used since
        uint64_t queue_seq = 0;  // its key in `queue_`, or 0
        Key anchor = 0;  // while the run is queued, the block without which it is useless, or 0
        Kind kind = kEverything;
        int step = kNoLeaf;  // the age step of the run's leaf group
        uint32_t snapshot = 0;  // the latest snapshot that has the run
        uint32_t number = 0;  // its number in that snapshot
    };
    static constexpr int kNoLeaf = -1;
    static constexpr Kind kProtected = 0;  // replaces the kind in the group of a protected leaf
    static constexpr uint64_t kUseSeqStep = 1 << 14;  // leaves numbers below each run's for `grow`
    using Leaf = std::tuple<double, uint64_t, Run*>;  // ordered by last use
    using Group = std::pair<Kind, int>;
    struct Place {  // identifies a run by its parent's id and its first key; avoids addresses to stay deterministic
        uint64_t before;
        Key first;
        bool operator==(const Place&) const = default;
    };
    struct HashOfPlace {
        size_t operator()(const Place& place) const;
    };

    struct Eviction {  // a run's state before it lost blocks
        Run* run;
        size_t cached;
        Key anchor = 0;  // the victim without which those blocks are useless
    };
    struct Loss {  // the store will evict the last `blocks` of the `stored` blocks that it has of a run
        const Run* run;
        size_t stored, blocks;
    };
    template <class Visit>
    void preview(size_t count, double now, Visit&& visit);
    size_t queued(const Run& run) const;
    bool is_stranded(const Run& run) const { return run.queue_seq != 0 && run.anchor != 0 && !is_queued_(run.anchor); }
    void dequeue(Run& run);
    double value_of(const Run& run, double now) const {
        return values_of(now < run.protected_until ? kProtected : run.kind)[step_of(now - run.used_s)];
    }
    static Group group_of(const Run& run) { return {run.protected_until != 0 ? kProtected : run.kind, run.step}; }

    // A snapshot visits the leaves in order. It is copy-on-write: `save` must precede any change of a run.
    struct Snapshot {
        uint64_t last_id;  // later runs are left out
        Group group;
        Leaf leaf;  // with `group`, the next position to visit
        uint32_t runs;
        std::string unread;
        bool complete;
    };
    void save(Run& run);

    static Kind kind_of(const Usage& usage);
    static Usage usage_of(const Run& run, double now);
    const BySteps& values_of(Kind kind) const;
    std::vector<Eviction> evict_runs(size_t count, double now);
    Run* evict_stranded(std::vector<Eviction>& evictions, size_t& count, double now);
    void undo(const std::vector<Eviction>& evictions, double now);
    void set_cached(Run& run, size_t cached, double now);
    void record_use(Run& run, const Usage& usage, double now, uint64_t use_seq = 0);
    void end_request(double now);
    Run* child(const Run* run, Key first) const;
    Run* add(std::vector<Key> keys, Run* before, uint32_t generation, size_t put);
    using KeyAt = std::vector<Key>::const_iterator;
    Run* descend(Run* run, KeyAt begin, KeyAt end);
    std::vector<Run*> find(const std::vector<Key>& chain);
    Run* split(Run* rest, size_t size);
    void append(std::vector<Run*>& runs, const std::vector<Key>& chain);
    void learn(double now);
    void trim_history(double now);
    void update_leaf(Run& run, double now);
    void add_leaf(Run& run, size_t step);
    void remove_leaf(Run& run);
    void advance_ages(double now);
    void end_protections(double now);

    const size_t known_max_;
    size_t known_ = 0;
    size_t cached_ = 0;
    bool follow_lru_ = false;
    std::unordered_set<Key> anchors_;
    Run root_{0, {}, nullptr, 0, 0};
    uint64_t last_id_ = 0;
    std::unordered_map<Place, std::unique_ptr<Run>, HashOfPlace> runs_;
    std::map<Group, std::set<Leaf>> leaves_;
    std::map<uint64_t, Run*> not_cached_;  // ordered by last use
    std::unordered_map<Key, Run*> growing_;  // the runs that `grow` may continue, by their last key
    std::function<bool(Key)> is_queued_;
    std::map<uint64_t, Run*> queue_;  // the runs whose evicted blocks may still be stored, in eviction order
    uint64_t queue_seq_ = 0;
    ReuseModel reuse_;
    uint64_t use_seq_ = 0;
    size_t requests_ = 0;
    size_t learn_at_ = 64;
    std::optional<Snapshot> snapshot_;
    uint32_t snapshots_ = 0;
};

}  // namespace p2pkv::store
