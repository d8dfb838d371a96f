#include "leaf_policy.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <queue>

namespace p2pkv::store {

namespace {

// The maximum number of requests between model updates. Below it, the interval is a quarter of the requests so far.
constexpr size_t kLearnIntervalMax = 2000;

// The approximate number of runs that a model update samples, which takes a few milliseconds.
constexpr size_t kSampledRuns = 1 << 12;

// The caps of the features that classify blocks. Sizes and times are on a log2 scale.
constexpr uint32_t kUsesMax = 4, kPutMax = 6, kGenerationMax = 4, kGapMax = 8;

}  // namespace

size_t LeafPolicy::HashOfPlace::operator()(const Place& place) const {
    const uint64_t hash = (place.first ^ place.before << 32) * 0x9e3779b97f4a7c15;
    return hash ^ hash >> 32;
}

void LeafPolicy::use(const std::vector<Key>& chain, double now) {
    if (chain.empty()) return;
    std::vector<Run*> runs = find(chain);
    const double gap_s = runs.empty() ? 0 : now - runs.back()->used_s;
    append(runs, chain);
    Run* end = runs.back();
    for (auto each = runs.rbegin(); each != runs.rend(); ++each) {
        Run& run = **each;
        if (run.step != kNoLeaf) remove_leaf(run);
        if (run.uses != 0) reuse_.used(run.kind, now - run.used_s, static_cast<double>(run.keys.size()));
        run.gap_s = run.uses != 0 ? now - run.used_s : gap_s;
        if (run.cached == 0) not_cached_.erase(run.use_seq);
        ++run.uses;
        run.used_s = now;
        run.use_seq = ++use_seq_;
        // These features separate prompt ends, shared prefixes, documents, long conversations and rapid tool calls.
        run.kind = child_kind(kEverything, &run == end);
        run.kind = child_kind(run.kind, std::min(kUsesMax, run.uses));
        run.kind = child_kind(run.kind, std::min<uint32_t>(kPutMax, std::bit_width(run.put)));
        run.kind = child_kind(run.kind, std::min(kGenerationMax, run.generation));
        const auto gap = static_cast<uint64_t>(std::clamp(run.gap_s, 0.0, 1e9));
        run.kind = child_kind(run.kind, std::min<uint32_t>(kGapMax, std::bit_width(gap)));
        if (run.cached == 0) ++run.before->cached_children;
        run.cached = run.keys.size();
    }
    if (end->cached_children == 0) add_leaf(*end, 0);
    trim_history(now);
    if (++requests_ < learn_at_) return;
    learn_at_ += std::min(kLearnIntervalMax, requests_ / 4);
    learn(now);
}

void LeafPolicy::learn(double now) {
    const size_t each = 1 + runs_.size() / kSampledRuns;
    for (size_t bucket = requests_ % each; bucket < runs_.bucket_count(); bucket += each)
        for (auto found = runs_.begin(bucket); found != runs_.end(bucket); ++found) {
            const Run& run = *found->second;
            reuse_.censored(run.kind, now - run.used_s, static_cast<double>(run.keys.size() * each));
        }
    reuse_.learn();
}

std::vector<LeafPolicy::Key> LeafPolicy::evict(size_t count, double now) {
    advance_ages(now);
    using GroupValue = std::pair<double, Group>;
    std::priority_queue<GroupValue, std::vector<GroupValue>, std::greater<>> groups;
    const auto worth = [this](const Group& group) {
        return GroupValue(reuse_.worth(group.first)[static_cast<size_t>(group.second)], group);
    };
    for (const auto& [group, leaves] : leaves_) groups.push(worth(group));
    std::vector<Key> victims;
    while (victims.size() < count && !groups.empty()) {
        const Group group = groups.top().second;
        const auto leaves = leaves_.find(group);
        if (leaves == leaves_.end()) {
            groups.pop();
            continue;
        }
        // If the value rises with age, evict the newest leaf: the oldest is closest to being reused.
        const BySteps& of_kind = reuse_.worth(group.first);
        const auto step = static_cast<size_t>(group.second);
        const bool grows = step + 1 < kSteps && of_kind[step + 1] > of_kind[step];
        Run& run = *std::get<Run*>(grows ? *leaves->second.rbegin() : *leaves->second.begin());
        const size_t missing = count - victims.size();
        const size_t left = run.cached > missing ? run.cached - missing : 0;
        for (size_t i = run.cached; i-- != left;) victims.push_back(run.keys[i]);
        run.cached = left;
        if (left != 0) break;
        not_cached_[run.use_seq] = &run;
        remove_leaf(run);
        Run& before = *run.before;
        if (--before.cached_children == 0 && &before != &root_) {
            add_leaf(before, step_of(now - before.used_s));
            groups.push(worth({before.kind, before.step}));
        }
    }
    return victims;
}

// ---- the tree of runs

LeafPolicy::Run* LeafPolicy::child(Run* run, Key first) const {
    const auto found = runs_.find({run->id, first});
    return found == runs_.end() ? nullptr : found->second.get();
}

LeafPolicy::Run* LeafPolicy::add(std::vector<Key> keys, Run* before, uint32_t generation, size_t put) {
    const Place place{before->id, keys.front()};
    auto run = std::make_unique<Run>(Run{++last_id_, std::move(keys), before, generation, put});
    ++before->children;
    return (runs_[place] = std::move(run)).get();
}

// Return the runs that make up the known prefix of a chain, splitting a run if the chain diverges inside it.
std::vector<LeafPolicy::Run*> LeafPolicy::find(const std::vector<Key>& chain) {
    std::vector<Run*> found;
    Run* run = &root_;
    for (size_t at = 0; at < chain.size();) {
        run = child(run, chain[at]);
        if (run == nullptr) break;
        const auto begin = chain.begin() + static_cast<ptrdiff_t>(at);
        const auto differs = std::mismatch(begin, chain.end(), run->keys.begin(), run->keys.end()).first;
        const auto same = static_cast<size_t>(differs - begin);
        if (same < run->keys.size()) run = split(run, same);
        found.push_back(run);
        at += same;
    }
    return found;
}

// Split off the first `size` blocks of a run into a new run, and return that.
LeafPolicy::Run* LeafPolicy::split(Run* rest, size_t size) {
    const int step = rest->step;
    if (step != kNoLeaf) remove_leaf(*rest);
    auto held = runs_.extract({rest->before->id, rest->keys.front()});
    const auto border = rest->keys.begin() + static_cast<ptrdiff_t>(size);
    --rest->before->children;  // as `add` counts it again
    Run* first = add({rest->keys.begin(), border}, rest->before, rest->generation, rest->put);
    first->uses = rest->uses;
    first->used_s = rest->used_s;
    first->gap_s = rest->gap_s;
    first->kind = rest->kind;
    first->cached = std::min(rest->cached, size);
    rest->keys.erase(rest->keys.begin(), border);
    rest->keys.shrink_to_fit();
    if (rest->cached != 0 && rest->cached == first->cached) not_cached_[rest->use_seq] = rest;
    rest->cached -= first->cached;
    rest->before = first;
    held.key() = {first->id, rest->keys.front()};
    runs_.insert(std::move(held));
    first->children = 1;
    first->cached_children = rest->cached != 0;
    if (step != kNoLeaf && rest->cached != 0) add_leaf(*rest, static_cast<size_t>(step));
    return first;
}

// Add a chain's unknown suffix. Its last block gets its own run, because a prompt's last block is often never repeated.
void LeafPolicy::append(std::vector<Run*>& runs, const std::vector<Key>& chain) {
    size_t known = 0;
    for (const Run* run : runs) known += run->keys.size();
    const size_t put = chain.size() - known;
    if (put == 0) return;
    const uint32_t generation = runs.empty() ? 1 : runs.back()->generation + 1;
    const auto begin = chain.begin() + static_cast<ptrdiff_t>(known);
    if (put > 1) runs.push_back(add({begin, chain.end() - 1}, runs.empty() ? &root_ : runs.back(), generation, put));
    runs.push_back(add({chain.back()}, runs.empty() ? &root_ : runs.back(), generation, put));
    known_ += put;
}

// Trim the history to its limit, dropping the least recently used uncached runs first, from the tail of each chain.
void LeafPolicy::trim_history(double now) {
    while (known_ > known_max_ && !not_cached_.empty()) {
        Run* run = not_cached_.begin()->second;
        if (run->children != 0) return;
        not_cached_.erase(not_cached_.begin());
        reuse_.forgotten(run->kind, now - run->used_s, static_cast<double>(run->keys.size()));
        known_ -= run->keys.size();
        --run->before->children;
        runs_.erase({run->before->id, run->keys.front()});
    }
}

// ---- leaves by kind and age

void LeafPolicy::add_leaf(Run& run, size_t step) {
    run.step = static_cast<int>(step);
    leaves_[{run.kind, run.step}].insert({run.used_s, run.use_seq, &run});
}

void LeafPolicy::remove_leaf(Run& run) {
    const auto leaves = leaves_.find({run.kind, run.step});
    leaves->second.erase({run.used_s, run.use_seq, &run});
    if (leaves->second.empty()) leaves_.erase(leaves);
    run.step = kNoLeaf;
}

void LeafPolicy::advance_ages(double now) {
    std::vector<Run*> older;
    for (const auto& [group, leaves] : leaves_) {
        const auto step = static_cast<size_t>(group.second);
        if (step + 1 == kSteps) continue;
        for (const auto& [used_s, use_seq, run] : leaves) {
            if (now - used_s < step_end(step)) break;
            older.push_back(run);
        }
    }
    for (Run* run : older) {
        const auto step = static_cast<size_t>(run->step);
        remove_leaf(*run);
        add_leaf(*run, std::max(step + 1, step_of(now - run->used_s)));
    }
}

}  // namespace p2pkv::store
