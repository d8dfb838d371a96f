#include "pending.hpp"

#include <algorithm>
#include <limits>

#include "flat_map.hpp"

namespace p2pkv::index {

namespace {

constexpr std::size_t kStaleTolerated = 1 << 15;  // skipping this many takes under a millisecond
constexpr std::size_t kChunkKeys = 4'096;
constexpr std::size_t kAhead = 16;
constexpr std::size_t kUnknownMax = 256;  // keys per run, so that their buckets are still cached when they are inserted
constexpr double kAtOnce = -std::numeric_limits<double>::infinity();

std::vector<Key> aligned(const Keys& keys) {
  std::vector<Key> out(keys.size());
  for (std::size_t i = 0; i < out.size(); ++i) out[i] = keys[i];
  return out;
}

}  // namespace

Pending::Pending(PrefixIndex& sets) : sets_(sets) { sets_.node_locked(sets_.check_node(kRecorded)); }

/// `visit` may change the sets, because each run is looked up after the previous one was visited.
template <class Visit>
void Pending::each_run(Span span, Visit&& visit) {
  const Keys keys(span.data(), span.size());
  for (std::size_t at = 0; at < keys.size();) {
    Walk walk(sets_.pages_, sets_.table_, keys, at);
    Run run;
    walk.next(run, keys.size());
    if (run.found()) {
      const Page& page = sets_.pages_[run.page];
      for (std::uint32_t o = 0; o < page.owners(); ++o) {
        const Mask held = page.mask()[o] >> run.place;
        if ((held & 1U) != 0) (node_of(page.owner()[o]) == kPublished ? run.published : run.recorded) = tier_of(page.owner()[o]);
        run.count = std::min(run.count, static_cast<std::uint32_t>(std::countr_zero((held & 1U) != 0 ? ~held : held)));
      }
    } else {
      for (KeyRun next; walk.next(next, std::min(keys.size(), at + kUnknownMax)) && !next.found();) ++run.count;
    }
    at += run.count;
    visit(run);
  }
}

std::size_t Pending::move(std::uint32_t node, const KeyRun& run, std::uint32_t tier) {
  if (tier != 0) return sets_.add_entries(node, run.page, run.mask(), tier);
  sets_.prepare(false);
  return sets_.remove_entries(node, run.page, run.mask());
}

void Pending::enqueue(Queue& queue, Span keys, double due) {
  if (queue.empty() || queue.back().due != due || queue.back().keys.size() + keys.size() > kChunkKeys) queue.push_back({due, {}});
  queue.back().keys.insert(queue.back().keys.end(), keys.begin(), keys.end());
  queued_ += keys.size();
}

void Pending::record(const Keys& keys, std::uint32_t tier, double due) {
  PrefixIndex::check_tier(tier, 0);
  PrefixIndex::check_length(keys);
  const std::vector<Key> all = aligned(keys);
  each_run(all, [&](Run run) {
    if (run.recorded == tier) return;
    const Span part = Span(all).subspan(run.from, run.count);
    const Change before = run.change();
    run.recorded = tier;
    if (run.change() != before && run.change() != Change::kNone)
      enqueue(tier == 0 ? removals_ : additions_, part, tier == 0 ? kAtOnce : due);
    const std::size_t moved = run.found() ? move(kRecorded, run, tier) : sets_.apply(kRecorded, Keys(part.data(), part.size()), tier);
    if (before == Change::kNone) size_ += moved;
    if (run.change() == Change::kNone) size_ -= moved;
  });
  if (queued_ <= 2 * size_ + kStaleTolerated) return;
  for (const bool repeated_too : {false, true}) {  // finding repeated keys takes a table, and is rarely needed
    drop_stale(removals_, Change::kRemoval, repeated_too);
    drop_stale(additions_, Change::kAddition, repeated_too);
    if (queued_ <= size_ + (size_ + kStaleTolerated) / 2) return;
  }
}

void Pending::drop_stale(Queue& queue, Change change, bool repeated_too) {
  FlatMap<bool> seen;
  for (auto chunk = queue.rbegin(); chunk != queue.rend(); ++chunk) {
    std::vector<Key> kept;
    each_run(chunk->keys, [&](const Run& run) {
      for (std::size_t i = run.from; run.change() == change && i < run.from + run.count; ++i)
        if (!repeated_too || !seen.exchange(chunk->keys[i], true)) kept.push_back(chunk->keys[i]);
    });
    queued_ -= chunk->keys.size() - kept.size();
    chunk->keys = std::move(kept);
  }
  std::erase_if(queue, [](const Chunk& chunk) { return chunk.keys.empty(); });
}

/// Publishes the dequeued keys that are not stale, and appends them to `taken`.
void Pending::take(Span keys, Change change, std::vector<Taken>& taken) {
  each_run(keys, [&](const Run& run) {
    if (run.change() != change) return;
    for (std::size_t i = run.from; i < run.from + run.count; ++i) {
      taken.push_back({keys[i], run.published, run.recorded});
      if (change == Change::kRemoval && i + kAhead < keys.size()) sets_.table_.prefetch(keys[i + kAhead]);
    }
    size_ -= move(kPublished, run, run.recorded);
  });
  queued_ -= keys.size();
}

/// A prompt keeps its order, so that indexes store it as runs and look it up with one probe per page.
std::vector<Pending::Taken> Pending::take_additions(double now, std::size_t room) {
  std::vector<Taken> taken;  // newest first, until the end
  auto chunk = additions_.end();
  while (chunk != additions_.begin() && taken.size() < room) {
    auto& [due, keys] = *--chunk;
    while (due <= now && !keys.empty() && taken.size() < room) {
      const std::size_t before = taken.size(), count = std::min(keys.size(), room - before);
      take(Span(keys).subspan(keys.size() - count, count), Change::kAddition, taken);
      std::reverse(taken.begin() + static_cast<std::ptrdiff_t>(before), taken.end());
      keys.resize(keys.size() - count);
    }
    if (keys.size() < keys.capacity() / 4) keys.shrink_to_fit();
  }
  additions_.erase(std::remove_if(chunk, additions_.end(), [](const Chunk& each) { return each.keys.empty(); }), additions_.end());
  std::ranges::reverse(taken);
  return taken;
}

std::vector<Pending::Taken> Pending::take_removals(std::size_t room) {
  std::vector<Taken> taken;
  while (!removals_.empty() && taken.size() < room) {
    std::vector<Key>& keys = removals_.front().keys;
    std::size_t done = 0;
    for (std::size_t count; (count = std::min(keys.size() - done, room - taken.size())) != 0; done += count)
      take(Span(keys).subspan(done, count), Change::kRemoval, taken);
    keys.erase(keys.begin(), keys.begin() + static_cast<std::ptrdiff_t>(done));
    if (keys.empty()) removals_.pop_front();
  }
  return taken;
}

std::vector<Pending::Batch> Pending::publish(double now, std::size_t room, std::size_t most) {
  std::uint64_t checksum = sets_.checksum(kPublished);
  const std::vector<Taken> added = take_additions(now, (room + 1) / 2), removed = take_removals(room - added.size());
  std::vector<Batch> batches;
  std::size_t count = 0;
  for (const std::vector<Taken>* changes : {&removed, &added}) {
    for (const auto& [key, from, to] : *changes) {
      if (count++ == batches.size() * most) batches.emplace_back().keys[to].reserve(most * sizeof(Key));
      if (from != 0) checksum ^= entry_checksum(key, from);
      if (to != 0) checksum ^= entry_checksum(key, to);
      batches.back().keys[to].append(reinterpret_cast<const char*>(&key), sizeof(Key));
      batches.back().checksum = checksum;
    }
  }
  return batches;
}

void Pending::restart(const Keys& before) {
  const std::vector<Key> keys = aligned(before);
  Queue oldest;
  each_run(keys, [&](const Run& run) {
    if (run.change() == Change::kNone) enqueue(oldest, Span(keys).subspan(run.from, run.count), kAtOnce);
  });
  sets_.remove_node(kPublished);
  size_ = sets_.count(kRecorded);
  for (; !oldest.empty(); oldest.pop_back()) additions_.push_front(std::move(oldest.back()));
}

}  // namespace p2pkv::index
