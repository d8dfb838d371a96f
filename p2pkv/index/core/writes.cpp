// The operations that modify the index. All of them hold writer_.
#include <algorithm>
#include <string>

#include "prefix_index.hpp"

namespace p2pkv::index {
namespace {

// Sizes of the slices between which a writer lets readers in. A slice takes one to five microseconds.
constexpr std::size_t kKeysPerSlice = 16;
// Removals take a whole page per slice. Otherwise a half-removed page would be compacted needlessly.
constexpr std::size_t kRemovedPerSlice = kPageKeys;
constexpr std::size_t kPagesPerSlice = 64;
// A closed page with at most this many keys is compacted. At 576 bytes per page, this bounds the memory per key.
constexpr int kSparse = 12;
// The same limit once the index has used 1/kSmallShare of its budget. It moves more keys, but keeps to kEntryBytes.
constexpr int kSparseOnBudget = 32;
constexpr std::size_t kSmallShare = 16;

std::uint64_t checksum_of(const Page& page, Mask mask, std::uint32_t tier) {
  const std::uint64_t salt = mix64(tier);
  std::uint64_t sum = 0;
  if (const int first = std::countr_zero(mask); mask != 0 && (mask >> first & ((mask >> first) + 1)) == 0) {
    const int end = first + std::countr_one(mask >> first);
    for (int i = first; i < end; ++i) sum ^= mix64(page.keys[i] ^ salt);
    return sum;
  }
  for (; mask != 0; mask &= mask - 1) sum ^= mix64(page.keys[std::countr_zero(mask)] ^ salt);
  return sum;
}

/// Returns `mask` with only its lowest `most` set bits.
Mask first_ones(Mask mask, std::size_t most) {
  Mask rest = mask;
  while (most-- != 0 && rest != 0) rest &= rest - 1;
  return mask & ~rest;
}

}  // namespace

std::size_t PrefixIndex::apply(std::int64_t node, const Keys& keys, std::int64_t tier) {
  const std::uint32_t slot = check_node(node);
  const std::uint32_t to = check_tier(tier, 0);
  check_length(keys);
  const std::lock_guard writing(writer_);
  return apply_locked(slot, keys, to);
}

std::size_t PrefixIndex::apply_locked(std::uint32_t node, const Keys& keys, std::uint32_t tier) {
  const std::size_t slice = tier == 0 ? kRemovedPerSlice : kKeysPerSlice;
  std::size_t changed = 0;
  bool probes_each = true;  // whether the last slice needed the bucket of each key, or only of one per page
  for (std::size_t from = 0; from < keys.size();) {
    const std::size_t end = std::min(from + slice, keys.size());
    prepare(tier != 0);
    // Prefetch one slice ahead, so that the lock is not held during cache misses.
    const std::size_t ahead = std::min(end + (probes_each ? slice : 1), keys.size()), keys_before = table_.keys();
    for (std::size_t i = from == 0 ? 0 : end; i < ahead; ++i) table_.prefetch(keys[i]);
    const std::lock_guard lock(lock_);
    node_locked(node);
    Walk walk(pages_, table_, keys, from);
    KeyRun run;
    std::size_t runs = 0;
    for (; walk.next(run, end); ++runs) {
      if (run.found()) {
        changed += tier == 0 ? remove_entries(node, run.page, run.mask()) : add_entries(node, run.page, run.mask(), tier);
      } else if (tier != 0) {
        run = append(node, keys, run.from, end);
        changed += add_entries(node, run.page, run.mask(), tier);
        walk.skip_to(run.from + run.count);
      }
    }
    probes_each = runs > 2 || table_.keys() != keys_before;
    from = end;
  }
  return changed;
}

/// Reserves memory for one slice before the readers' lock is taken. A slice of removals can proceed without it.
void PrefixIndex::prepare(bool adds) {
  try {
    pages_.reserve(3);  // two for appended keys, and one for compaction
    table_.reserve(adds ? kKeysPerSlice : 1);
  } catch (const std::bad_alloc&) {
    if (adds) throw;
  }
}

PrefixIndex::Node& PrefixIndex::node_locked(std::uint32_t node) {
  if (node >= nodes_.size()) nodes_.resize(node + 1);
  return nodes_[node];
}

void PrefixIndex::reserve_owners(Page& page, std::uint32_t more) {
  const std::size_t before = page.allocated();
  page.reserve_owners(more);
  heap_bytes_ += page.allocated() - before;
}

/// Appends new keys to the node's open page, starting at index `from`. Stops at a known key, at `end`, at the end of the
/// page, or at the entry limit.
KeyRun PrefixIndex::append(std::uint32_t node, const Keys& keys, std::size_t from, std::size_t end) {
  if (postings_ >= max_entries_) throw_full();
  Node& state = nodes_[node];
  if (state.open == kNoPage) {
    state.open = pages_.allocate();
    pages_[state.open].opener = node + 1;
  }
  const PageId id = state.open;
  Page& page = pages_[id];
  const KeyRun run{static_cast<std::uint32_t>(from), 0, id, page.used};
  try {
    reserve_owners(page, 1);  // so that the add_entries() that follows cannot fail
  } catch (const std::bad_alloc&) {
    if (page.used == 0) free(id);
    throw;
  }
  const std::size_t most = std::min({end - from, std::size_t{kPageKeys} - page.used, max_entries_ - postings_});
  std::uint32_t count = 0;
  do {
    const Key key = keys[from + count];
    const Position position = make_position(id, page.used++);
    page.keys[place_of(position)] = key;
    table_.insert(key, position);
    ++count;
  } while (count < most && table_.find(keys[from + count]) == kNowhere);
  page.live |= ones(run.place, count);
  if (page.used == kPageKeys) {
    page.opener = 0;
    state.open = kNoPage;
  }
  return {run.from, count, id, run.place};
}

/// Records that the node holds these places of a page in `tier`. Returns the number of changed entries.
std::size_t PrefixIndex::add_entries(std::uint32_t node, PageId id, Mask mask, std::uint32_t tier) {
  Page& page = pages_[id];
  reserve_owners(page, 1);
  Node& state = nodes_[node];
  const Owner owner = make_owner(node, tier);
  Mask elsewhere = 0, here = 0;  // the places that the node already holds in another tier, and in this one
  const std::uint32_t first = page.find(make_owner(node, 0));
  for (std::uint32_t i = first; i < page.owners() && node_of(page.owner()[i]) == node; ++i)
    (page.owner()[i] == owner ? here : elsewhere) |= page.mask()[i] & mask;

  Mask gained = mask & ~(here | elsewhere);
  bool full = false;
  const std::size_t left = max_entries_ - postings_;
  if (static_cast<std::size_t>(std::popcount(gained)) > left) {
    const Mask rejected = gained & ~first_ones(gained, left);
    const Mask before = (rejected & (~rejected + 1)) - 1;  // the places before the first rejected one
    gained &= before;
    elsewhere &= before;
    full = true;
  }
  if (elsewhere != 0) {
    for (std::uint32_t i = first; i < page.owners() && node_of(page.owner()[i]) == node;) {
      const Mask old = page.mask()[i], moved = old & elsewhere;
      if (page.owner()[i] == owner || moved == 0) {
        ++i;
        continue;
      }
      state.checksum ^= checksum_of(page, moved, tier_of(page.owner()[i]));
      state.by_tier[tier_of(page.owner()[i]) - 1] -= static_cast<std::size_t>(std::popcount(moved));
      set(page, i, old & ~moved);
      if (old != moved) ++i;
    }
    reserve_owners(page, 1);  // cannot fail: if the owners have moved inline, one inline entry is free
  }
  const Mask changed = gained | elsewhere;
  if (changed != 0) {
    page.add(owner, changed);
    state.checksum ^= checksum_of(page, changed, tier);
    state.by_tier[tier - 1] += static_cast<std::size_t>(std::popcount(changed));
    state.count += static_cast<std::size_t>(std::popcount(gained));
    postings_ += static_cast<std::size_t>(std::popcount(gained));
  }
  if (full) throw_full();
  return static_cast<std::size_t>(std::popcount(changed));
}

/// Removes the node's entries for these places of a page, in any tier. Returns their number. Never fails.
std::size_t PrefixIndex::remove_entries(std::uint32_t node, PageId id, Mask mask) {
  Page& page = pages_[id];
  Node& state = nodes_[node];
  std::size_t taken = 0;
  for (std::uint32_t i = page.find(make_owner(node, 0)); i < page.owners() && node_of(page.owner()[i]) == node;) {
    const Mask old = page.mask()[i], hit = old & mask;
    if (hit != 0) {
      state.checksum ^= checksum_of(page, hit, tier_of(page.owner()[i]));
      taken += static_cast<std::size_t>(std::popcount(hit));
      state.by_tier[tier_of(page.owner()[i]) - 1] -= static_cast<std::size_t>(std::popcount(hit));
      set(page, i, old & ~hit);
    }
    if (hit != old) ++i;
  }
  state.count -= taken;
  postings_ -= taken;
  if (taken != 0 && history_) record_departures(page, page.live & ~page.held(), state.departure);
  if (taken != 0) reclaim(id);
  return taken;
}

void PrefixIndex::set(Page& page, std::uint32_t i, Mask mask) {
  const std::size_t before = page.allocated();
  page.set(i, mask);
  heap_bytes_ -= before - page.allocated();
}

/// Erases the page's keys that no node holds, then frees the page if it is empty or compacts it if it is sparse.
void PrefixIndex::reclaim(PageId id) {
  Page& page = pages_[id];
  const Mask held = page.held();
  for (Mask dead = page.live & ~held; dead != 0; dead &= dead - 1) {
    const auto place = static_cast<unsigned>(std::countr_zero(dead));
    table_.erase(page.keys[place], make_position(id, place));
  }
  page.live = held;
  const int sparse = budget_bytes_ != 0 && bytes() > budget_bytes_ / kSmallShare ? kSparseOnBudget : kSparse;
  if (held == 0) {
    free(id);
  } else if (page.opener == 0 && id != compaction_page_ && std::popcount(held) <= sparse) {
    compact(id);
  }
}

/// Moves the remaining keys of a page to the compaction page, and frees it. Returns false if memory is short.
bool PrefixIndex::compact(PageId id) noexcept {
  Page& page = pages_[id];
  const auto needed = static_cast<unsigned>(std::popcount(page.live));
  try {
    if (compaction_page_ != kNoPage && pages_[compaction_page_].used + needed > kPageKeys) compaction_page_ = kNoPage;
    if (compaction_page_ == kNoPage) {
      pages_.reserve(1);
      compaction_page_ = pages_.allocate();
    }
    reserve_owners(pages_[compaction_page_], page.owners());
  } catch (const std::bad_alloc&) {
    if (compaction_page_ != kNoPage && pages_[compaction_page_].used == 0) free(compaction_page_);
    return false;
  }
  Page& to = pages_[compaction_page_];
  unsigned place_in_to[kPageKeys];
  for (Mask left = page.live; left != 0; left &= left - 1) {
    const auto place = static_cast<unsigned>(std::countr_zero(left));
    const unsigned there = place_in_to[place] = to.used++;
    to.keys[there] = page.keys[place];
    table_.move(page.keys[place], make_position(id, place), make_position(compaction_page_, there));
    to.live |= ones(there, 1);
  }
  for (std::uint32_t i = 0; i < page.owners(); ++i) {
    Mask mask = 0;
    for (Mask left = page.mask()[i]; left != 0; left &= left - 1) mask |= ones(place_in_to[std::countr_zero(left)], 1);
    to.add(page.owner()[i], mask);
  }
  free(id);
  return true;
}

/// Frees a page that is empty or has been compacted.
void PrefixIndex::free(PageId id) {
  Page& page = pages_[id];
  if (page.opener != 0) nodes_[page.opener - 1].open = kNoPage;
  if (id == compaction_page_) compaction_page_ = kNoPage;
  heap_bytes_ -= page.allocated();
  page.clear();
  pages_.release(id);
}

/// Removes every entry of `node` for which stale(key) is true. Scans all pages (1.6 M for 100 M entries), because
/// sweeps are rare and a per-node page list would cost memory for every entry.
template <typename Stale>
std::size_t PrefixIndex::sweep_locked(std::uint32_t node, Stale&& stale) {
  std::size_t removed = 0;
  for (PageId id = 0; id < pages_.top() && nodes_[node].count != 0;) {
    prepare(false);
    const std::lock_guard lock(lock_);
    const std::size_t before = removed;
    for (unsigned n = 0; n < kPagesPerSlice && removed - before < kRemovedPerSlice && id < pages_.top(); ++n, ++id) {
      if (!pages_.is_allocated(id)) continue;
      const Page& page = pages_[id];
      Mask mask = 0;
      for (std::uint32_t i = page.find(make_owner(node, 0)); i < page.owners() && node_of(page.owner()[i]) == node; ++i)
        mask |= page.mask()[i];
      for (Mask left = mask; left != 0; left &= left - 1)
        if (const int place = std::countr_zero(left); !stale(page.keys[place])) mask &= ~ones(static_cast<unsigned>(place), 1);
      if (mask != 0) removed += remove_entries(node, id, mask);  // if this compacts the page, only non-stale entries move
    }
  }
  pages_.shrink();
  table_.shrink();
  return removed;
}

std::size_t PrefixIndex::replace(std::int64_t node, const std::vector<Group>& groups) {
  const std::uint32_t slot = check_node(node);
  std::vector<Key> wanted;
  for (const auto& [tier, keys] : groups) {
    check_tier(tier, 1);
    check_length(keys);
    for (std::size_t i = 0; i < keys.size(); ++i) wanted.push_back(keys[i]);
  }
  std::sort(wanted.begin(), wanted.end());
  wanted.erase(std::unique(wanted.begin(), wanted.end()), wanted.end());

  const std::lock_guard writing(writer_);
  std::size_t changed = 0;
  // Add before removing, so that a key in both the old and the new set is always visible to readers.
  for (const auto& [tier, keys] : groups) changed += apply_locked(slot, keys, static_cast<std::uint32_t>(tier));
  std::size_t count = 0;
  {
    const std::lock_guard lock(lock_);
    count = node_locked(slot).count;
  }
  if (count != wanted.size())
    changed += sweep_locked(slot, [&](Key key) { return !std::binary_search(wanted.begin(), wanted.end(), key); });
  return changed;
}

std::size_t PrefixIndex::remove_node(std::int64_t node) {
  const std::uint32_t slot = check_node(node);
  const std::lock_guard writing(writer_);
  {
    const std::lock_guard lock(lock_);
    if (slot >= nodes_.size()) return 0;
    nodes_[slot].hidden = true;  // hide the node from readers at once, before its entries are swept
    nodes_[slot].departure = Fate::kLost;
  }
  const std::size_t removed = sweep_locked(slot, [](Key) { return true; });
  const std::lock_guard lock(lock_);
  if (const PageId open = nodes_[slot].open; open != kNoPage) {
    pages_[open].opener = 0;  // other nodes still hold keys of this page
    reclaim(open);
  }
  if (!nodes_[slot].sampler.selects_all()) --sampled_nodes_;
  nodes_[slot] = Node{};  // the slot may be given to another node now
  return removed;
}

void PrefixIndex::hide(std::int64_t node, bool hidden) {
  const std::uint32_t slot = check_node(node);
  const std::lock_guard writing(writer_);
  const std::lock_guard lock(lock_);
  node_locked(slot).hidden = hidden;
}

void PrefixIndex::set_sampling(std::int64_t node, double stride, std::int64_t fastest_tier) {
  const std::uint32_t slot = check_node(node), tier = check_tier(fastest_tier, 1);
  const Sampler sampler(stride);
  const std::lock_guard writing(writer_);
  const std::lock_guard lock(lock_);
  Node& state = node_locked(slot);
  if (state.sampler.selects_all() && !sampler.selects_all()) ++sampled_nodes_;
  if (!state.sampler.selects_all() && sampler.selects_all()) --sampled_nodes_;
  state.sampler = sampler;
  state.fastest_sampled = static_cast<std::uint8_t>(tier);
}

}  // namespace p2pkv::index
