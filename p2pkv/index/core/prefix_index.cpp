// The queries of the index, and the argument checks that they share with writes.cpp.
#include "prefix_index.hpp"

#include <algorithm>
#include <span>
#include <string>

#include "holder_runs.hpp"
#include "random_seed.hpp"

namespace p2pkv::index {
namespace {

constexpr std::size_t kKeysMax = std::size_t{1} << 31U;  // depths are u32
constexpr std::int64_t kHoldersLimit = 256;
constexpr std::uint32_t kNoRow = ~0U;
constexpr std::size_t kNodesReserved = 65'536;

std::uint32_t checked_max_nodes(std::int64_t max_nodes) {
  if (max_nodes < 1 || max_nodes > kNodesLimit)
    throw Invalid("max_nodes must be within 1.." + std::to_string(kNodesLimit));
  return static_cast<std::uint32_t>(max_nodes);
}

/// Orders match rows by descending depth, then by node.
bool comes_before(const Row& a, const Row& b) { return a.depth != b.depth ? a.depth > b.depth : a.node < b.node; }

bool same(std::span<const Owner> a, std::span<const Owner> b) {
  return a.size() == b.size() && std::memcmp(a.data(), b.data(), a.size_bytes()) == 0;
}

std::size_t checked_max_entries(std::int64_t max_entries) {
  if (max_entries < 1) throw Invalid("max_entries must be at least 1");
  return static_cast<std::size_t>(max_entries);
}

}  // namespace

PrefixIndex::PrefixIndex(std::int64_t max_nodes, std::int64_t max_entries, std::size_t budget_bytes)
    : max_nodes_(checked_max_nodes(max_nodes)), max_entries_(checked_max_entries(max_entries)), budget_bytes_(budget_bytes),
      table_(pages_, random_seed()) {
  nodes_.reserve(std::min<std::size_t>(max_nodes_, kNodesReserved));  // avoids reallocating while readers are locked out
}

PrefixIndex::~PrefixIndex() {
  for (PageId id = 0; id < pages_.top(); ++id)
    if (pages_.is_allocated(id)) pages_[id].clear();
}

std::uint32_t PrefixIndex::check_node(std::int64_t node) const {
  if (node < 0 || node >= max_nodes_)
    throw Invalid("node " + std::to_string(node) + " is not within 0.." + std::to_string(max_nodes_ - 1));
  return static_cast<std::uint32_t>(node);
}

std::uint32_t PrefixIndex::check_tier(std::int64_t tier, std::uint32_t lowest) {
  if (tier < lowest || tier > kTierMax)
    throw Invalid("tier " + std::to_string(tier) + " is not within " + std::to_string(lowest) + "..4");
  return static_cast<std::uint32_t>(tier);
}

void PrefixIndex::check_length(const Keys& keys) {
  if (keys.size() >= kKeysMax) throw Invalid("more than 2^31 keys in one call");
}

std::size_t PrefixIndex::check_limit(std::size_t keys, std::int64_t limit) {
  if (limit < 1 || limit > kHoldersLimit)
    throw Invalid("limit must be within 1.." + std::to_string(kHoldersLimit));
  if (keys * static_cast<std::size_t>(limit) >= kKeysMax) throw Invalid("keys times limit must stay below 2^31 in one call");
  return static_cast<std::size_t>(limit);
}

void PrefixIndex::throw_full() const {
  throw IndexFull("the prefix index has reached its limit of " + std::to_string(max_entries_) + " entries");
}

// --- prefix matching

std::vector<Row> PrefixIndex::match(const Keys& keys, bool beyond) const {
  check_length(keys);
  std::vector<Row> rows;
  {
    const std::shared_lock lock(lock_);
    rows = match_prefix(keys);
    if (beyond) match_beyond(keys, rows);
  }
  if (beyond) std::sort(rows.begin(), rows.end(), comes_before);
  return rows;
}

/// Walks the chain run by run, merging each page's sorted owners with the sorted nodes that still match.
/// Most pages have the same owners as the previous page, all holding the whole run; that takes a single comparison.
/// The deepest nodes drop out last, so the result is filled from its end.
std::vector<Row> PrefixIndex::match_prefix(const Keys& keys) const {
  const auto length = static_cast<std::uint32_t>(keys.size());
  std::vector<Row> live, rows, dropped;
  std::span<const Owner> last;   // owners of the previous page, which include every live node
  std::uint32_t same_since = 0;  // keys matched with these same owners and not yet added to the rows
  const auto count_same = [&] {
    auto owner = last.begin();
    for (Row& row : live) {
      while (node_of(*owner) < row.node) ++owner;
      row.by_tier[tier_of(*owner) - 1] += same_since;
    }
    same_since = 0;
  };
  Walk walk(pages_, table_, keys);
  KeyRun run;
  std::uint32_t walked = 0;
  while (walk.next(run, length) && run.found()) {
    const Page& page = pages_[run.page];
    const std::span<const Owner> owners(page.owner(), page.owners());
    const Mask* const masks = page.mask();
    const Mask wanted = run.mask();
    Mask all = wanted;
    for (std::size_t o = 0; o < owners.size(); ++o) all &= masks[o];
    if (run.from == 0) {
      live.resize(owners.size());
      std::size_t n = 0;
      for (std::size_t o = 0; o < owners.size(); ++o) {
        const std::uint32_t node = node_of(owners[o]);
        if ((masks[o] >> run.place & 1U) == 0 || nodes_[node].hidden) continue;
        live[n].node = node;
        live[n++].resume = length;
      }
      live.resize(n);
      last = owners;
      rows.resize(live.size());
    }
    walked = run.from + run.count;
    if (all == wanted && same(owners, last)) {
      same_since += run.count;
      last = owners;
      continue;
    }
    if (same_since != 0) count_same();
    last = owners;
    std::size_t o = 0, kept = 0;
    dropped.clear();
    for (Row& row : live) {
      while (o < owners.size() && node_of(owners[o]) < row.node) ++o;
      Mask held = 0;
      const std::size_t first = o;
      for (; o < owners.size() && node_of(owners[o]) == row.node; ++o) held |= masks[o];
      const auto has = std::min(run.count, static_cast<std::uint32_t>(std::countr_one(held >> run.place)));
      for (std::size_t k = first; has != 0 && k < o; ++k)
        row.by_tier[tier_of(owners[k]) - 1] += static_cast<std::uint32_t>(std::popcount(masks[k] & ones(run.place, has)));
      if (has == run.count) {
        live[kept++] = row;
      } else {
        dropped.push_back(row);  // set the depth afterwards: copying a just-written field stalls store forwarding
        dropped.back().depth = dropped.back().held = run.from + has;
      }
    }
    if (!std::is_sorted(dropped.begin(), dropped.end(), comes_before))
      std::sort(dropped.begin(), dropped.end(), comes_before);
    std::copy(dropped.begin(), dropped.end(), rows.begin() + static_cast<std::ptrdiff_t>(kept));
    live.resize(kept);
    if (kept == 0) break;
  }
  if (same_since != 0) count_same();
  for (Row& row : live) row.depth = row.held = walked;
  std::copy(live.begin(), live.end(), rows.begin());
  return rows;
}

/// Counts all positions that each node holds, and finds the first one after its first gap.
void PrefixIndex::match_beyond(const Keys& keys, std::vector<Row>& rows) const {
  const auto length = static_cast<std::uint32_t>(keys.size());
  std::vector<std::uint32_t> row_of(nodes_.size(), kNoRow);
  for (std::uint32_t r = 0; r < rows.size(); ++r) {
    row_of[rows[r].node] = r;
    rows[r].held = 0;
  }
  Walk walk(pages_, table_, keys);
  KeyRun run;
  while (walk.next(run, length)) {
    if (!run.found()) continue;
    const Page& page = pages_[run.page];
    for (std::uint32_t o = 0; o < page.owners(); ++o) {
      const Mask held = page.mask()[o] & run.mask();
      const std::uint32_t node = node_of(page.owner()[o]);
      if (held == 0 || nodes_[node].hidden) continue;
      std::uint32_t& r = row_of[node];
      if (r == kNoRow) {
        r = static_cast<std::uint32_t>(rows.size());
        rows.push_back({node, 0, {}, 0, length});
      }
      Row& row = rows[r];
      row.held += static_cast<std::uint32_t>(std::popcount(held));
      if (run.from + run.count <= row.depth) continue;
      const unsigned skipped = row.depth > run.from ? row.depth - run.from : 0;
      if (const Mask after_gap = held >> run.place >> skipped; after_gap != 0)
        row.resume = std::min(row.resume, run.from + skipped + static_cast<std::uint32_t>(std::countr_zero(after_gap)));
    }
  }
}

// --- holders of each key

std::vector<std::uint32_t> PrefixIndex::holders(const Keys& keys, std::int64_t limit, std::int64_t start) const {
  check_length(keys);
  const std::size_t most = check_limit(keys.size(), limit);
  const std::uint32_t first = check_node(start);
  HolderRuns out;
  std::vector<std::uint32_t> found;
  const std::shared_lock lock(lock_);
  Walk walk(pages_, table_, keys);
  KeyRun run;
  while (walk.next(run, keys.size())) {
    if (!run.found()) {
      out.add(run.from + run.count, {});
      continue;
    }
    const Page& page = pages_[run.page];
    const std::uint32_t middle = page.find(make_owner(first, 0));
    for (std::uint32_t n = 0; n < run.count;) {
      Mask differs = 0;  // the later keys that a visited owner holds and key n not, or the reverse
      const auto add = [&](std::uint32_t from, std::uint32_t to) {
        for (std::uint32_t o = from; o < to && found.size() < most; ++o) {
          const Owner owner = page.owner()[o];
          const Mask held = page.mask()[o] >> (run.place + n);
          differs |= (held & 1U) != 0 ? ~held : held;
          if ((held & 1U) != 0 && !hidden(owner)) found.push_back((node_of(owner) << 8U) | tier_of(owner));
        }
      };
      found.clear();
      add(middle, page.owners());
      add(0, middle);
      n = std::min(run.count, n + static_cast<std::uint32_t>(std::countr_zero(differs)));
      out.add(run.from + n, found);
    }
  }
  return out.take();
}

std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> PrefixIndex::presence(const Keys& keys) const {
  check_length(keys);
  std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> rows;
  const std::shared_lock lock(lock_);
  std::vector<std::uint32_t> row_of(nodes_.size(), kNoRow);
  Walk walk(pages_, table_, keys);
  KeyRun run;
  while (walk.next(run, keys.size())) {
    if (!run.found()) continue;
    const Page& page = pages_[run.page];
    for (std::uint32_t o = 0; o < page.owners(); ++o) {
      const Mask held = (page.mask()[o] & run.mask()) >> run.place;
      const std::uint32_t node = node_of(page.owner()[o]);
      if (held == 0 || nodes_[node].hidden) continue;
      if (row_of[node] == kNoRow) {
        row_of[node] = static_cast<std::uint32_t>(rows.size());
        rows.emplace_back(node, (keys.size() + 63) / 64);
      }
      std::vector<std::uint64_t>& bits = rows[row_of[node]].second;
      const std::uint32_t word = run.from / 64, shift = run.from % 64;
      bits[word] |= held << shift;
      if (shift != 0 && held >> (64 - shift) != 0) bits[word + 1] |= held >> (64 - shift);
    }
  }
  return rows;
}

/// Returns the mask of a run's keys that visible nodes hold, with the run's first key at bit 0.
Mask PrefixIndex::visible(const KeyRun& run) const {
  const Page& page = pages_[run.page];
  const Mask wanted = run.mask();
  Mask seen = 0;
  for (std::uint32_t o = 0; o < page.owners() && seen != wanted; ++o)
    if ((page.mask()[o] & wanted & ~seen) != 0 && !hidden(page.owner()[o])) seen |= page.mask()[o] & wanted;
  return seen >> run.place;
}

void PrefixIndex::contains_any(const Keys& keys, unsigned char* out) const {
  const std::shared_lock lock(lock_);
  Walk walk(pages_, table_, keys);
  KeyRun run;
  while (walk.next(run, keys.size())) {
    const Mask seen = run.found() ? visible(run) : 0;
    for (std::uint32_t n = 0; n < run.count; ++n) out[run.from + n] = seen >> n & 1U;
  }
}

std::size_t PrefixIndex::reach(const Keys& keys) const {
  const std::shared_lock lock(lock_);
  Walk walk(pages_, table_, keys);
  KeyRun run;
  while (walk.next(run, keys.size())) {
    const auto seen = run.found() ? static_cast<std::uint32_t>(std::countr_one(visible(run))) : 0;
    if (seen < run.count) return run.from + seen;
  }
  return keys.size();
}

// --- snapshots and statistics

std::array<std::vector<Key>, kTierMax> PrefixIndex::snapshot(std::int64_t node) const {
  const std::uint32_t slot = check_node(node);
  std::array<std::vector<Key>, kTierMax> out;
  // Holding writer_ blocks all changes without blocking readers.
  const std::lock_guard writing(writer_);
  std::size_t left = slot < nodes_.size() ? nodes_[slot].count : 0;
  for (PageId id = 0; left != 0 && id < pages_.top(); ++id) {
    if (!pages_.is_allocated(id)) continue;
    const Page& page = pages_[id];
    for (std::uint32_t o = page.find(make_owner(slot, 0)); o < page.owners() && node_of(page.owner()[o]) == slot; ++o) {
      std::vector<Key>& keys = out[tier_of(page.owner()[o]) - 1];
      for (Mask mask = page.mask()[o]; mask != 0; mask &= mask - 1, --left) keys.push_back(page.keys[std::countr_zero(mask)]);
    }
  }
  return out;
}

std::uint64_t PrefixIndex::checksum(std::int64_t node) const {
  const std::uint32_t slot = check_node(node);
  const std::shared_lock lock(lock_);
  return slot < nodes_.size() ? nodes_[slot].checksum : 0;
}

std::size_t PrefixIndex::count(std::int64_t node) const {
  const std::uint32_t slot = check_node(node);
  const std::shared_lock lock(lock_);
  return slot < nodes_.size() ? nodes_[slot].count : 0;
}

std::array<std::size_t, kTierMax> PrefixIndex::count_by_tier(std::int64_t node) const {
  const std::uint32_t slot = check_node(node);
  const std::shared_lock lock(lock_);
  return slot < nodes_.size() ? nodes_[slot].by_tier : Node{}.by_tier;
}

bool PrefixIndex::admits(std::size_t more) const {
  if (budget_bytes_ == 0 || more == 0) return true;
  const std::lock_guard writing(writer_);
  const std::size_t of_peers = postings_ - (nodes_.empty() ? 0 : nodes_[0].count);
  return bytes() + more * kEntryBytes <= budget_bytes_ || (of_peers + more) * kEntryBytes <= budget_bytes_ / 2;
}

std::uint32_t PrefixIndex::top() const {
  const std::shared_lock lock(lock_);
  return static_cast<std::uint32_t>(nodes_.size());
}

Stats PrefixIndex::stats() const {
  const std::lock_guard writing(writer_);
  Stats stats{};
  for (const Node& node : nodes_) {
    stats.nodes += node.count != 0 ? 1 : 0;
    stats.hidden_nodes += node.hidden ? 1 : 0;
  }
  stats.keys = table_.keys();
  stats.entries = postings_;
  stats.pages = pages_.used();
  stats.capacity = table_.capacity();
  stats.bytes = bytes();
  return stats;
}

}  // namespace p2pkv::index
