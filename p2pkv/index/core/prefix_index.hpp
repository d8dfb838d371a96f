// The prefix index: records which nodes hold which keys, and answers prefix queries.
//
// Any number of readers may run concurrently with writers, which a separate mutex serializes. A write takes the
// readers' lock in slices of a few microseconds, so a reader may see a partial batch. That is acceptable because the
// index is only a hint. Nothing is copied or rehashed as a whole, and memory is prefaulted before the lock is taken.
//
// Methods throw Invalid for invalid arguments, IndexFull at the entry limit, and std::bad_alloc. All of these leave the
// index consistent.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <shared_mutex>
#include <stdexcept>
#include <utility>
#include <vector>

#include "history.hpp"
#include "key_table.hpp"
#include "keys.hpp"
#include "pages.hpp"
#include "readers_lock.hpp"
#include "sampling.hpp"
#include "walk.hpp"

namespace p2pkv::index {

class IndexFull : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

/// One node's result of match(), in the format passed to Python: eight u32. See NodeMatch in p2pkv/index/prefix.py.
struct Row {
  std::uint32_t node;
  std::uint32_t depth;
  std::array<std::uint32_t, kTierMax> by_tier;
  std::uint32_t held;
  std::uint32_t resume;
};
static_assert(sizeof(Row) == 32);

/// The memory that is planned for an entry in an index with a budget: 18 bytes in a page that is just too full to be
/// compacted, 12 in the key table, and a margin. Must equal p2pkv.index.budget.ENTRY_BYTES.
inline constexpr std::size_t kEntryBytes = 32;

struct Stats {
  std::size_t nodes, hidden_nodes, keys, entries, pages, capacity, bytes;
};

class PrefixIndex {
 public:
  using Group = std::pair<std::int64_t, Keys>;  // tier, keys

  /// `budget_bytes` is the memory budget that admits() enforces, or 0 for none.
  PrefixIndex(std::int64_t max_nodes, std::int64_t max_entries, std::size_t budget_bytes = 0);
  ~PrefixIndex();
  PrefixIndex(const PrefixIndex&) = delete;
  PrefixIndex& operator=(const PrefixIndex&) = delete;

  std::size_t apply(std::int64_t node, const Keys& keys, std::int64_t tier);
  std::size_t replace(std::int64_t node, const std::vector<Group>& groups);
  std::size_t remove_node(std::int64_t node);
  void hide(std::int64_t node, bool hidden);
  /// Records that the node announces one key in `stride` of `fastest_tier` and of the slower tiers. See Holdings.
  void set_sampling(std::int64_t node, double stride, std::int64_t fastest_tier);
  /// Returns the number of nodes that announce only a sample.
  std::size_t sampled_nodes() const { return sampled_nodes_; }
  /// Returns whether `more` entries of peers fit in the budget. The entries of the local node, in slot 0, are never
  /// refused, and do not displace peers from their half of the budget.
  bool admits(std::size_t more) const;

  std::vector<Row> match(const Keys& keys, bool beyond) const;
  std::vector<std::uint32_t> holders(const Keys& keys, std::int64_t limit, std::int64_t start) const;
  /// Returns a bitmap per node of the keys that it holds: key i is bit i % 64 of word i / 64.
  std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> presence(const Keys& keys) const;
  void contains_any(const Keys& keys, unsigned char* out) const;
  std::size_t reach(const Keys& keys) const;

  std::array<std::vector<Key>, kTierMax> snapshot(std::int64_t node) const;
  std::uint64_t checksum(std::int64_t node) const;
  std::size_t count(std::int64_t node) const;
  std::array<std::size_t, kTierMax> count_by_tier(std::int64_t node) const;
  std::uint32_t top() const;
  Stats stats() const;

  /// Starts to record the keys that lose their last holder. See History, and _core.pyi for the next three methods.
  void keep_history(std::size_t records, std::vector<double> ages_s);
  std::pair<double, double> advance_history(double now_s);
  Fates explain_misses(const Keys& keys, double now_s);
  std::vector<Departure> departures(const Keys& keys);

 private:
  friend class Pending;
  friend class Holdings;

  struct Node {
    std::uint64_t checksum = 0;
    std::size_t count = 0;
    std::array<std::size_t, kTierMax> by_tier{};
    Sampler sampler;
    std::uint8_t fastest_sampled = 0;
    PageId open = kNoPage;  // the page to which the node's new keys are appended
    bool hidden = false;
    Fate departure = Fate::kEvicted;  // of the keys that leave the index with an entry of this node
  };

  std::uint32_t check_node(std::int64_t node) const;
  static std::uint32_t check_tier(std::int64_t tier, std::uint32_t lowest);
  static void check_length(const Keys& keys);
  static std::size_t check_limit(std::size_t keys, std::int64_t limit);
  bool hidden(Owner owner) const { return nodes_[node_of(owner)].hidden; }

  // These require writer_. They take lock_ themselves, one slice at a time.
  std::size_t apply_locked(std::uint32_t node, const Keys& keys, std::uint32_t tier);
  template <typename Stale>
  std::size_t sweep_locked(std::uint32_t node, Stale&& stale);
  void prepare(bool adds);
  History& history_at(double now_s);
  std::size_t bytes() const { return pages_.bytes() + table_.bytes() + heap_bytes_ + nodes_.size() * sizeof(Node); }
  [[noreturn]] void throw_full() const;

  // These require lock_ for writing.
  Node& node_locked(std::uint32_t node);
  std::size_t add_entries(std::uint32_t node, PageId page, Mask mask, std::uint32_t tier);
  std::size_t remove_entries(std::uint32_t node, PageId page, Mask mask);
  KeyRun append(std::uint32_t node, const Keys& keys, std::size_t from, std::size_t end);
  void record_departures(const Page& page, Mask gone, Fate fate);
  void reclaim(PageId page);
  bool compact(PageId page) noexcept;
  void free(PageId page);
  void reserve_owners(Page& page, std::uint32_t more);
  void set(Page& page, std::uint32_t i, Mask mask);

  // These require lock_ for reading.
  Mask visible(const KeyRun& run) const;
  std::vector<Row> match_prefix(const Keys& keys) const;
  void match_beyond(const Keys& keys, std::vector<Row>& rows) const;

  const std::uint32_t max_nodes_;
  const std::size_t max_entries_;
  const std::size_t budget_bytes_;
  std::atomic<std::size_t> sampled_nodes_ = 0;
  mutable std::mutex writer_;  // taken before lock_; readers never take it, except snapshot(), admits() and stats()
  mutable ReadersLock lock_;
  Pages pages_;
  KeyTable table_;
  std::vector<Node> nodes_;
  std::unique_ptr<History> history_;
  std::size_t postings_ = 0;    // number of (node, key) entries
  std::size_t heap_bytes_ = 0;  // memory of the owner lists that are stored outside their pages
  PageId compaction_page_ = kNoPage;  // the page that receives the keys of compacted pages
};

}  // namespace p2pkv::index
