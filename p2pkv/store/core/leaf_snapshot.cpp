// Saves and restores what the reuse-aware policy knows about cached blocks, so that it survives a restart of the agent.
#include <algorithm>
#include <cmath>
#include <cstring>
#include <stdexcept>

#include "leaf_policy.hpp"

namespace p2pkv::store {

namespace {

// A run in a snapshot, followed by its keys. This is a stored format (docs/memory-format.md).
struct SavedRun {
    uint32_t before;  // the number of an earlier run, counted from 1; 0 at the start of a prompt
    uint32_t blocks, cached, uses, put, generation, ends_prompt, adopted;
    double used_s, gap_s;
};
static_assert(sizeof(SavedRun) == 48);

void require(bool valid) {
    if (!valid) throw std::invalid_argument("the eviction policy's snapshot is damaged");
}

}  // namespace

void LeafPolicy::begin_snapshot() {
    snapshot_ = Snapshot{last_id_, {0, kNoLeaf}, {}, 0, {}, false};
    root_.snapshot = ++snapshots_;
    growing_.clear();  // a restored policy could not repeat a `grow` of these
}

// Add a run and its predecessors to the snapshot in progress, unless it has them or they are newer.
void LeafPolicy::save(Run& last) {
    if (!snapshot_ || snapshot_->complete || last.id > snapshot_->last_id) return;
    std::vector<Run*> path;
    for (Run* run = &last; run->snapshot != snapshots_; run = run->before) path.push_back(run);
    for (; !path.empty(); path.pop_back()) {
        Run& run = *path.back();
        const SavedRun saved{run.before->number, static_cast<uint32_t>(run.keys.size()),
                             static_cast<uint32_t>(run.cached), run.uses, static_cast<uint32_t>(run.put),
                             run.generation, run.ends_prompt, run.adopted, run.used_s, run.gap_s};
        snapshot_->unread.append(reinterpret_cast<const char*>(&saved), sizeof saved);
        snapshot_->unread.append(reinterpret_cast<const char*>(run.keys.data()), run.keys.size() * sizeof(Key));
        run.snapshot = snapshots_;
        run.number = ++snapshot_->runs;
    }
}

std::optional<std::string> LeafPolicy::read_snapshot(size_t bytes) {
    if (!snapshot_ || snapshot_->complete) return std::nullopt;
    Snapshot& at = *snapshot_;
    const size_t bytes_max = at.unread.size() + bytes;
    size_t visits = 1 + bytes / sizeof(SavedRun);  // leaves that were saved earlier take time too
    for (auto group = leaves_.lower_bound(at.group); group != leaves_.end(); ++group) {
        const std::set<Leaf>& leaves = group->second;
        for (auto leaf = group->first == at.group ? leaves.lower_bound(at.leaf) : leaves.begin(); leaf != leaves.end(); ++leaf) {
            if (visits-- == 0 || at.unread.size() > bytes_max) {
                at.group = group->first;
                at.leaf = *leaf;
                return std::exchange(at.unread, {});
            }
            save(*std::get<Run*>(*leaf));
        }
    }
    at.complete = true;
    return std::exchange(at.unread, {});
}

void LeafPolicy::restore(std::string_view snapshot, double now) {
    std::vector<std::pair<Run*, SavedRun>> runs{{&root_, {}}};
    while (!snapshot.empty()) {
        SavedRun saved;
        require(snapshot.size() >= sizeof saved);
        std::memcpy(&saved, snapshot.data(), sizeof saved);
        snapshot.remove_prefix(sizeof saved);
        require(saved.before < runs.size() && saved.blocks != 0 && saved.blocks <= snapshot.size() / sizeof(Key));
        require(saved.cached <= saved.blocks && std::isfinite(saved.used_s) && std::isfinite(saved.gap_s));
        std::vector<Key> keys(saved.blocks);
        std::memcpy(keys.data(), snapshot.data(), keys.size() * sizeof(Key));
        snapshot.remove_prefix(keys.size() * sizeof(Key));
        Run* before = runs[saved.before].first;
        require(child(before, keys.front()) == nullptr);
        runs.emplace_back(add(std::move(keys), before, saved.generation, saved.put), saved);
        known_ += saved.blocks;
    }
    for (size_t i = runs.size(); --i != 0;) {
        const auto& [run, saved] = runs[i];
        const double idle_s = std::clamp(now - saved.used_s, 0.0, 1e9);
        record_use(*run, {saved.blocks, saved.uses, saved.put, saved.generation, saved.gap_s, idle_s, saved.ends_prompt != 0}, now);
        run->adopted = saved.adopted != 0;
        set_cached(*run, saved.cached, now);
        reuse_.forgotten(run->kind, idle_s, -static_cast<double>(saved.blocks));  // as in `adopt`
    }
}

std::vector<uint8_t> LeafPolicy::reconcile(const std::vector<Key>& stored, double now) {
    // An open-addressing table of positions in `stored`, plus 1. A node-based map takes a second per million keys.
    std::vector<uint32_t> table(2 * stored.size() + 1);
    const auto position = [&](Key key) -> uint32_t& {
        size_t at = HashOfPlace{}({0, key}) % table.size();
        while (table[at] != 0 && stored[table[at] - 1] != key) at = (at + 1) % table.size();
        return table[at];
    };
    for (size_t i = 0; i < stored.size(); ++i) position(stored[i]) = static_cast<uint32_t>(i + 1);
    for (const auto& [place, each] : runs_)
        for (Run* run = each.get(); run->step != kNoLeaf; run = run->before) {
            size_t cached = run->cached;
            while (cached != 0 && position(run->keys[cached - 1]) == 0) --cached;
            set_cached(*run, cached, now);
        }
    std::vector<uint8_t> out(stored.size());
    for (const auto& [place, run] : runs_)
        for (size_t i = 0; i < run->cached; ++i)
            if (const uint32_t found = position(run->keys[i])) out[found - 1] = 1;
    return out;
}

}  // namespace p2pkv::store
