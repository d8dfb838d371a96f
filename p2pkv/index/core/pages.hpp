// Pages of the index. A page stores 64 keys in arrival order, and which nodes hold each of them.
//
// Keys that arrive together are looked up together, so a prompt's chain occupies a few pages and is compared at memory
// speed. Each page has a 64-bit mask per (node, tier), sorted by owner. An owner takes 12 bytes per page, so a hundred
// owners take 1,200 bytes for 6,400 entries. Gaps are zero bits.
//
// A *position* identifies a key as page << 6 | place. It changes only when a sparse page is compacted.
#pragma once

#include <cstdint>
#include <vector>

#include "chunks.hpp"
#include "keys.hpp"

namespace p2pkv::index {

using PageId = std::uint32_t;
using Position = std::uint32_t;
using Mask = std::uint64_t;

inline constexpr unsigned kPageBits = 6;
inline constexpr unsigned kPageKeys = 1U << kPageBits;
inline constexpr unsigned kPageIdBits = 32 - kPageBits;
inline constexpr PageId kNoPage = ~PageId{0};
inline constexpr Position kNowhere = ~Position{0};

inline constexpr PageId page_of(Position position) { return position >> kPageBits; }
inline constexpr unsigned place_of(Position position) { return position & (kPageKeys - 1); }
inline constexpr Position make_position(PageId page, unsigned place) { return (page << kPageBits) | place; }

/// Returns a mask of `count` ones from bit `first`. `count` must be from 1 to 64 - first.
inline constexpr Mask ones(unsigned first, unsigned count) { return (~Mask{0} >> (64 - count)) << first; }

/// Up to 64 keys and their owners. Zeroed memory is a valid empty page.
class alignas(64) Page {
 public:
  Key keys[kPageKeys];
  Mask live;             // places whose key has at least one holder
  std::uint32_t opener;  // 1 + the node that appends its new keys here; 0 if the page is closed
  std::uint16_t used;    // number of places allocated so far

  std::uint32_t owners() const { return count_; }
  const Owner* owner() const { return capacity_ == 0 ? inline_.owners : heap_.owners; }  // ascending
  const Mask* mask() const { return capacity_ == 0 ? inline_.masks : heap_.masks; }

  /// Returns the index of `owner`, or the index at which it would be inserted.
  std::uint32_t find(Owner owner) const;
  /// Reserves capacity for `more` owners. Throws std::bad_alloc without changing the page.
  void reserve_owners(std::uint32_t more);
  /// Sets bits in an owner's mask. Capacity for the owner must have been reserved.
  void add(Owner owner, Mask ones);
  /// Replaces the mask of the owner at index `i`, and removes the owner if the mask is empty.
  void set(std::uint32_t i, Mask mask);
  /// Removes all owners and frees their memory.
  void clear();
  std::size_t allocated() const { return capacity_ * (sizeof(Mask) + sizeof(Owner)); }
  /// Returns the union of the owners' masks.
  Mask held() const;

 private:
  static constexpr std::uint32_t kInlineOwners = 3;

  std::uint16_t pad_;
  std::uint32_t count_;
  std::uint32_t capacity_;  // of the heap allocation; 0 if the owners are stored inline
  struct InlineOwners {
    Mask masks[kInlineOwners];
    Owner owners[kInlineOwners];
  };
  struct HeapOwners {
    Mask* masks;  // the owners follow in the same allocation
    Owner* owners;
  };
  union {
    InlineOwners inline_;
    HeapOwners heap_;
  };
};
static_assert(sizeof(Page) == 576);

/// The page allocator. It reuses the lowest free page, so consecutive pages are adjacent and the tail can be unmapped.
class Pages {
 public:
  Page& operator[](PageId id) { return pages_[id]; }
  const Page& operator[](PageId id) const { return pages_[id]; }
  Key key(Position position) const { return pages_[page_of(position)].keys[place_of(position)]; }

  /// Reserves memory so that `more` pages can be allocated without a page fault or an error. Throws std::bad_alloc.
  void reserve(std::size_t more);
  PageId allocate();
  /// Frees a page, which must have been cleared.
  void release(PageId id);
  /// Unmaps the memory after the last allocated page.
  void shrink() noexcept { pages_.release_from(top_); }

  PageId top() const { return top_; }  // pages from here on are not allocated
  bool is_allocated(PageId id) const { return id < top_ && (free_[id >> 6U] >> (id & 63U) & 1U) == 0; }
  std::size_t used() const { return top_ - free_count_; }
  std::size_t bytes() const { return used() * sizeof(Page) + free_.capacity() * sizeof(std::uint64_t); }

 private:
  Chunks<Page, 15, kPageIdBits> pages_;
  PageId top_ = 0;
  std::vector<std::uint64_t> free_;  // a bit per page below top_
  std::size_t free_count_ = 0;
  std::size_t lowest_ = 0;  // no word before this one has a free page
};

}  // namespace p2pkv::index
