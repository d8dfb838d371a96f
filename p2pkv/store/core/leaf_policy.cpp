#include "leaf_policy.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <queue>
#include <unordered_set>

namespace p2pkv::store {

namespace {

// The maximum number of requests between model updates. Below it, the interval is a quarter of the requests so far.
constexpr size_t kLearnIntervalMax = 2000;

// The approximate number of runs that a model update samples, which takes a few milliseconds.
constexpr size_t kSampledRuns = 1 << 12;

// The caps of the features that classify blocks. Sizes and times are on a log2 scale.
constexpr uint32_t kUsesMax = 4, kPutMax = 6, kGenerationMax = 4, kGapMax = 8;

// The value of a protected block at every age. It exceeds any learned value.
constexpr BySteps kProtectedWorth = [] {
    BySteps worth{};
    worth.fill(1e3);
    return worth;
}();

}  // namespace

size_t LeafPolicy::HashOfPlace::operator()(const Place& place) const {
    const uint64_t hash = (place.first ^ place.before << 32) * 0x9e3779b97f4a7c15;
    return hash ^ hash >> 32;
}

// These features separate prompt ends, shared prefixes, documents, long conversations and rapid tool calls.
Kind LeafPolicy::kind_of(const Usage& usage) {
    const auto gap = static_cast<uint64_t>(std::clamp(usage.gap_s, 0.0, 1e9));
    Kind kind = child_kind(kEverything, usage.ends_prompt);
    kind = child_kind(kind, std::min(kUsesMax, usage.uses));
    kind = child_kind(kind, std::min<uint32_t>(kPutMax, std::bit_width(usage.put)));
    kind = child_kind(kind, std::min(kGenerationMax, usage.generation));
    return child_kind(kind, std::min<uint32_t>(kGapMax, std::bit_width(gap)));
}

LeafPolicy::Usage LeafPolicy::usage_of(const Run& run, double now) {
    return {static_cast<uint32_t>(run.keys.size()), run.uses, static_cast<uint32_t>(run.put), run.generation, run.gap_s,
            now - run.used_s, run.ends_prompt};
}

void LeafPolicy::use(const std::vector<Key>& chain, double now) {
    if (chain.empty()) return;
    std::vector<Run*> runs = find(chain);
    const double gap_s = runs.empty() ? 0 : now - runs.back()->used_s;
    append(runs, chain);
    for (auto each = runs.rbegin(); each != runs.rend(); ++each) {
        Run& run = **each;
        Usage usage = usage_of(run, now);
        if (run.observed) reuse_.used(run.kind, usage.idle_s, usage.blocks);
        usage.gap_s = run.uses != 0 ? usage.idle_s : gap_s;
        usage.uses += usage.uses != UINT32_MAX;
        usage.idle_s = 0;
        usage.ends_prompt = each == runs.rbegin();
        run.adopted = false;
        record_use(run, usage, now);
    }
    end_request(now);
}

// Give a run a new history, and cache all of it. Within a chain, go from the tail to the head.
void LeafPolicy::record_use(Run& run, const Usage& usage, double now, uint64_t use_seq) {
    if (run.step != kNoLeaf) remove_leaf(run);
    if (run.cached == 0) not_cached_.erase(run.use_seq);
    dequeue(run);
    run.uses = usage.uses;
    run.put = usage.put;
    run.generation = usage.generation;
    run.gap_s = usage.gap_s;
    run.used_s = now - usage.idle_s;
    run.ends_prompt = usage.ends_prompt;
    run.observed = true;
    run.use_seq = use_seq != 0 ? use_seq : ++use_seq_ * kUseSeqStep;
    run.kind = kind_of(usage);
    set_cached(run, run.keys.size(), now);
}

void LeafPolicy::end_request(double now) {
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
            if (run.observed) reuse_.censored(run.kind, now - run.used_s, static_cast<double>(run.keys.size() * each));
        }
    reuse_.learn();
}

// ---- eviction

const BySteps& LeafPolicy::values_of(Kind kind) const {
    if (kind == kProtected) return kProtectedWorth;
    return follow_lru_ ? reuse_.prior_worth() : reuse_.worth(kind);
}

size_t LeafPolicy::protect(const std::vector<Key>& chain, double until, double now) {
    size_t depth = 0;
    for (Run* run : find(chain)) {
        auto end = run->keys.begin() + static_cast<ptrdiff_t>(run->cached);
        if (is_queued_ && run->observed) end = std::partition_point(end, run->keys.end(), std::cref(is_queued_));
        const auto stored = static_cast<size_t>(end - run->keys.begin());
        if (stored == 0) break;
        if (run->step != kNoLeaf) remove_leaf(*run);
        run->protected_until = std::max(run->protected_until, until);
        dequeue(*run);
        set_cached(*run, stored, now);
        depth += stored;
        if (stored < run->keys.size()) break;
    }
    return depth;
}

std::vector<LeafPolicy::Key> LeafPolicy::evict(size_t count, double now) {
    std::vector<Key> victims;
    while (!queue_.empty() && queued(*queue_.begin()->second) == 0) dequeue(*queue_.begin()->second);
    for (const auto& [run, cached, anchor] : evict_runs(count, now)) {
        run->anchor = anchor;
        for (size_t i = cached; i-- != run->cached;) victims.push_back(run->keys[i]);
        if (is_queued_ && run->queue_seq == 0) queue_[run->queue_seq = ++queue_seq_] = run;
    }
    return victims;
}

// Return how many blocks the store has of a run after the cached ones. It evicts them from the end.
size_t LeafPolicy::queued(const Run& run) const {
    if (run.queue_seq == 0) return 0;
    const auto first = run.keys.begin() + static_cast<ptrdiff_t>(run.cached);
    return static_cast<size_t>(std::partition_point(first, run.keys.end(), std::cref(is_queued_)) - first);
}

void LeafPolicy::dequeue(Run& run) {
    if (run.queue_seq != 0) queue_.erase(std::exchange(run.queue_seq, 0));
}

// Evict `count` blocks. A run can go only after its successors.
std::vector<LeafPolicy::Eviction> LeafPolicy::evict_runs(size_t count, double now) {
    end_protections(now);
    advance_ages(now);
    using GroupValue = std::tuple<double, double, Group>;  // of equal values, the least recently used goes first
    std::priority_queue<GroupValue, std::vector<GroupValue>, std::greater<>> groups;
    const auto enqueue = [&](const Group& group) {
        const auto leaves = leaves_.find(group);
        if (leaves == leaves_.end()) return;
        groups.emplace(values_of(group.first)[static_cast<size_t>(group.second)], std::get<double>(*leaves->second.begin()), group);
    };
    for (const auto& [group, leaves] : leaves_) enqueue(group);
    std::vector<Eviction> evictions;
    while (count != 0 && !groups.empty()) {
        const auto [value, oldest_s, group] = groups.top();
        groups.pop();
        const auto leaves = leaves_.find(group);
        if (leaves == leaves_.end()) continue;
        if (std::get<double>(*leaves->second.begin()) > oldest_s) {
            enqueue(group);
            continue;
        }
        // If the value rises with age, evict the newest leaf: the oldest is closest to being reused.
        const auto step = static_cast<size_t>(group.second);
        const bool grows = step + 1 < kSteps && values_of(group.first)[step + 1] > value;
        Run& run = *std::get<Run*>(grows ? *leaves->second.rbegin() : *leaves->second.begin());
        evictions.push_back({&run, run.cached});
        const size_t taken = std::min(count, run.cached);
        count -= taken;
        set_cached(run, run.cached - taken, now);
        const Run* end = evict_stranded(evictions, count, now);
        enqueue(group);
        if (end != &run && end->step != kNoLeaf) enqueue(group_of(*end));
    }
    return evictions;
}

void LeafPolicy::set_anchor(Key key, bool is_anchor) {
    if (is_anchor) {
        anchors_.insert(key);
    } else {
        anchors_.erase(key);
    }
}

// If the last eviction took an anchor, go on to the previous anchor or branch. Returns the run that now ends the prompt.
LeafPolicy::Run* LeafPolicy::evict_stranded(std::vector<Eviction>& evictions, size_t& count, double now) {
    const auto usable = [&](const Run& run, size_t first, size_t end) {
        while (end != first && !anchors_.contains(run.keys[end - 1])) --end;
        return end;
    };
    Run* const victim = evictions.back().run;
    Run* run = victim->cached != 0 ? victim : victim->before;
    const size_t end = anchors_.empty() ? victim->cached : usable(*victim, victim->cached, evictions.back().cached);
    if (end == victim->cached) return run;
    const Key anchor = evictions.back().anchor = victim->keys[end - 1];
    for (; run->step != kNoLeaf; run = run->before) {
        const size_t left = usable(*run, 0, run->cached);
        if (run != victim && left != run->cached) evictions.push_back({run, run->cached, anchor});
        count -= std::min(count, run->cached - left);
        set_cached(*run, left, now);
        if (left != 0) break;
    }
    return run;
}

void LeafPolicy::undo(const std::vector<Eviction>& evictions, double now) {
    for (auto each = evictions.rbegin(); each != evictions.rend(); ++each) set_cached(*each->run, each->cached, now);
}

void LeafPolicy::set_cached(Run& run, size_t cached, double now) {
    save(run);
    if (run.cached == 0 && cached != 0) {
        not_cached_.erase(run.use_seq);
        ++run.before->cached_children;
    } else if (run.cached != 0 && cached == 0) {
        not_cached_[run.use_seq] = &run;
        --run.before->cached_children;
    }
    cached_ += cached - run.cached;
    run.cached = cached;
    update_leaf(run, now);
    update_leaf(*run.before, now);
}

// ---- moving prompts between caches

// Call `visit` with the losses that make up the next `count` victims, while the policy counts them as evicted.
template <class Visit>
void LeafPolicy::preview(size_t count, double now, Visit&& visit) {
    std::vector<Loss> losses;
    for (auto next = queue_.begin(); next != queue_.end() && count != 0;) {
        Run& run = *next++->second;
        if (const size_t blocks = queued(run); blocks == 0) {
            dequeue(run);
        } else {
            losses.push_back({&run, run.cached + blocks, std::min(count, blocks)});
            count -= losses.back().blocks;
        }
    }
    const std::vector<Eviction> evictions = evict_runs(count, now);
    for (const auto& [run, cached, anchor] : evictions) losses.push_back({run, cached, cached - run->cached});
    visit(losses);
    undo(evictions, now);
}

double LeafPolicy::price(size_t count, double now, size_t skipped) {
    double sum = 0, last = 0;
    size_t priced = 0;
    preview(skipped + count, now, [&](const std::vector<Loss>& losses) {
        for (const auto& [run, stored, blocks] : losses) {
            const size_t passed = std::min(skipped, blocks);
            skipped -= passed;
            priced += blocks - passed;
            last = is_stranded(*run) ? 0 : value_of(*run, now);
            sum += last * static_cast<double>(blocks - passed);
        }
    });
    return priced == 0 ? last : sum / static_cast<double>(priced);
}

std::vector<LeafPolicy::Branch> LeafPolicy::next_victims(size_t count, size_t most, double now) {
    std::vector<Branch> branches;
    preview(count, now, [&](const std::vector<Loss>& losses) {
        std::unordered_set<const Run*> included;
        for (const auto& [victim, stored, blocks] : losses) {
            if (branches.size() == most) break;
            if (included.contains(victim) || is_stranded(*victim)) continue;
            Branch branch{{}, {}, 0, 0, true};
            std::vector<const Run*> path;
            size_t freed = 0;
            for (const Run* run = victim; run != &root_; run = run->before) {
                const size_t size = run == victim ? stored : run->keys.size();
                // One other successor is common: the last block of the conversation's previous turn.
                const bool branches_off = run != victim && run->cached_children > 1u + (path.back()->cached != 0);
                path.push_back(run);
                if (branch.shared != 0 || branches_off || !run->observed || run->used_s > victim->used_s) {
                    branch.shared += size;
                    continue;
                }
                included.insert(run);
                freed += size;
                branch.value += value_of(*run, now) * static_cast<double>(size);
                branch.adopted = branch.adopted && run->adopted;
            }
            if (branch.shared > freed) continue;  // moving it would copy more blocks than it frees
            branch.value /= static_cast<double>(freed);
            for (auto run = path.rbegin(); run != path.rend(); ++run) {
                Usage& usage = branch.usage.emplace_back(usage_of(**run, now));
                if (*run == victim) usage.blocks = static_cast<uint32_t>(stored);
                branch.chain.insert(branch.chain.end(), (*run)->keys.begin(), (*run)->keys.begin() + usage.blocks);
            }
            branches.push_back(std::move(branch));
        }
    });
    return branches;
}

size_t LeafPolicy::shared_prefix(const std::vector<Key>& chain) {
    const std::vector<Run*> path = find(chain);
    size_t depth = 0;
    size_t shared = 0;
    for (size_t i = 0; i < path.size(); ++i) {
        const Run& run = *path[i];
        const Run* next = i + 1 < path.size() ? path[i + 1] : nullptr;
        depth += run.keys.size();
        const uint32_t branches = run.cached_children - (next != nullptr && next->cached != 0);
        // A branch that a single request took is usually the last block of one of the chain's own earlier turns.
        const uint64_t own_uses = uint64_t{next == nullptr ? 0 : next->uses} + 1;
        if (branches > 1 || (branches == 1 && run.uses > own_uses)) shared = depth;
    }
    return shared;
}

double LeafPolicy::value(const Usage& usage) const { return values_of(kind_of(usage))[step_of(usage.idle_s)]; }

void LeafPolicy::adopt(const std::vector<Key>& chain, const std::vector<Usage>& usage, double now) {
    std::vector<std::pair<Run*, const Usage*>> runs;
    Run* run = &root_;
    auto begin = chain.begin();
    for (const Usage& part : usage)
        for (const auto end = begin + part.blocks; begin != end; begin += static_cast<ptrdiff_t>(run->keys.size())) {
            Run* next = descend(run, begin, end);
            run = next != nullptr ? next : add({begin, end}, run, part.generation, part.put);
            if (next == nullptr) known_ += run->keys.size();
            runs.emplace_back(run, &part);
        }
    for (auto each = runs.rbegin(); each != runs.rend(); ++each) {
        Run& adopted = *each->first;
        Usage history = usage_of(adopted, now);
        if (!adopted.observed || each->second->idle_s < history.idle_s) {
            if (adopted.observed) reuse_.forgotten(adopted.kind, history.idle_s, history.blocks);
            // The other cache has observed these blocks up to their current age, so the model must not count that again.
            reuse_.forgotten(kind_of(*each->second), each->second->idle_s, -static_cast<double>(history.blocks));
            history = *each->second;
            adopted.adopted = true;
        }
        record_use(adopted, history, now);
    }
    if (run != &root_) growing_[run->keys.back()] = run;
    end_request(now);
}

bool LeafPolicy::grow(Key last, std::vector<Key> keys, const Usage& usage, double now) {
    const auto found = growing_.find(last);
    if (found == growing_.end() || keys.empty()) return false;
    Run& before = *found->second;
    if (before.children != 0 || before.cached != before.keys.size() || before.use_seq % kUseSeqStep == 1) return false;
    growing_.erase(found);
    known_ += keys.size();
    Run& run = *add(std::move(keys), &before, usage.generation, usage.put);
    reuse_.forgotten(kind_of(usage), usage.idle_s, -static_cast<double>(run.keys.size()));  // as in `adopt`
    run.adopted = true;
    record_use(run, usage, now, before.use_seq - 1);
    growing_[run.keys.back()] = &run;
    end_request(now);
    return true;
}

void LeafPolicy::release(const std::vector<Key>& chain, size_t first, double now) {
    find({chain.begin(), chain.begin() + static_cast<ptrdiff_t>(std::min(first, chain.size()))});  // splits a run there
    size_t position = 0;
    for (Run* run : find(chain)) {
        if (position >= first) {
            if (run->observed) reuse_.forgotten(run->kind, now - run->used_s, static_cast<double>(run->keys.size()));
            run->observed = false;
            dequeue(*run);
            set_cached(*run, 0, now);
        }
        position += run->keys.size();
    }
}

std::vector<LeafPolicy::Key> LeafPolicy::release_if(const std::function<bool(Key)>& is_unwanted, size_t most, double now) {
    std::vector<Run*> ends;
    size_t end_blocks = 0;
    for (const auto& [group, leaves] : leaves_)
        for (auto leaf = leaves.begin(); leaf != leaves.end() && end_blocks < most; ++leaf) {
            Run* run = std::get<Run*>(*leaf);
            if (!is_unwanted(run->keys.front())) continue;
            ends.push_back(run);
            end_blocks += run->cached;
        }
    std::vector<Key> released;
    for (Run* run : ends)
        for (; run->step != kNoLeaf && released.size() < most; run = run->before) {
            released.insert(released.end(), run->keys.begin(), run->keys.begin() + static_cast<ptrdiff_t>(run->cached));
            dequeue(*run);
            set_cached(*run, 0, now);
        }
    return released;
}

// ---- the tree of runs

LeafPolicy::Run* LeafPolicy::child(const Run* run, Key first) const {
    const auto found = runs_.find({run->id, first});
    return found == runs_.end() ? nullptr : found->second.get();
}

LeafPolicy::Run* LeafPolicy::add(std::vector<Key> keys, Run* before, uint32_t generation, size_t put) {
    const Place place{before->id, keys.front()};
    auto run = std::make_unique<Run>(Run{++last_id_, std::move(keys), before, generation, put});
    ++before->children;
    return (runs_[place] = std::move(run)).get();
}

// Return the successor of a run with which the keys begin, split if they diverge or end inside it; null if there is none.
LeafPolicy::Run* LeafPolicy::descend(Run* run, KeyAt begin, KeyAt end) {
    Run* next = child(run, *begin);
    if (next == nullptr) return nullptr;
    save(*next);
    const auto same = static_cast<size_t>(std::mismatch(begin, end, next->keys.begin(), next->keys.end()).first - begin);
    return same < next->keys.size() ? split(next, same) : next;
}

// Return the runs that make up the known prefix of a chain.
std::vector<LeafPolicy::Run*> LeafPolicy::find(const std::vector<Key>& chain) {
    std::vector<Run*> found;
    Run* run = &root_;
    for (auto at = chain.begin(); at != chain.end(); at += static_cast<ptrdiff_t>(run->keys.size())) {
        run = descend(run, at, chain.end());
        if (run == nullptr) break;
        found.push_back(run);
    }
    return found;
}

size_t LeafPolicy::cached_prefix(const std::vector<Key>& chain) const {
    auto at = chain.begin();
    for (const Run* run = &root_; at != chain.end() && (run = child(run, *at)) != nullptr;) {
        const auto last = run->keys.begin() + static_cast<ptrdiff_t>(run->cached);
        const auto [in_chain, in_run] = std::mismatch(at, chain.end(), run->keys.begin(), last);
        at = in_chain;
        if (in_run != run->keys.end()) break;
    }
    return static_cast<size_t>(at - chain.begin());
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
    first->ends_prompt = rest->ends_prompt;
    first->observed = rest->observed;
    first->protected_until = rest->protected_until;
    first->adopted = rest->adopted;
    first->use_seq = ++use_seq_ * kUseSeqStep;
    first->kind = rest->kind;
    first->cached = std::min(rest->cached, size);
    rest->keys.erase(rest->keys.begin(), border);
    rest->keys.shrink_to_fit();
    if (rest->cached != 0 && rest->cached == first->cached) not_cached_[rest->use_seq] = rest;
    if (first->cached == 0) not_cached_[first->use_seq] = first;
    rest->cached -= first->cached;
    rest->before = first;
    held.key() = {first->id, rest->keys.front()};
    runs_.insert(std::move(held));
    first->children = 1;
    first->cached_children = rest->cached != 0;
    if (step != kNoLeaf) add_leaf(rest->cached != 0 ? *rest : *first, static_cast<size_t>(step));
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
        if (run->observed) reuse_.forgotten(run->kind, now - run->used_s, static_cast<double>(run->keys.size()));
        known_ -= run->keys.size();
        --run->before->children;
        dequeue(*run);
        growing_.erase(run->keys.back());
        runs_.erase({run->before->id, run->keys.front()});
    }
}

// ---- leaves by kind and age

void LeafPolicy::update_leaf(Run& run, double now) {
    const bool is_leaf = run.cached != 0 && run.cached_children == 0;
    if (run.step == kNoLeaf && run.protected_until <= now) run.protected_until = 0;
    if (is_leaf && run.step == kNoLeaf) add_leaf(run, step_of(now - run.used_s));
    if (!is_leaf && run.step != kNoLeaf) remove_leaf(run);
}

void LeafPolicy::add_leaf(Run& run, size_t step) {
    run.step = static_cast<int>(step);
    leaves_[group_of(run)].insert({run.used_s, run.use_seq, &run});
}

void LeafPolicy::remove_leaf(Run& run) {
    save(run);
    const auto leaves = leaves_.find(group_of(run));
    leaves->second.erase({run.used_s, run.use_seq, &run});
    if (leaves->second.empty()) leaves_.erase(leaves);
    run.step = kNoLeaf;
}

void LeafPolicy::end_protections(double now) {
    std::vector<Run*> ended;
    for (auto group = leaves_.begin(); group != leaves_.end() && group->first.first == kProtected; ++group)
        for (const auto& [used_s, use_seq, run] : group->second)
            if (run->protected_until <= now) ended.push_back(run);
    for (Run* run : ended) {
        remove_leaf(*run);
        update_leaf(*run, now);
    }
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
