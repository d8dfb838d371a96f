// The interface through which other native extensions update an index without Python. It is purely abstract, so the
// extensions share only this header. Calls must not overlap, and no method throws.
#pragma once
#include <cstddef>
#include <cstdint>
#include <vector>

namespace p2pkv::index {

/// Packed little-endian u64 keys of one tier. The memory is borrowed and may be unaligned.
struct TierKeys {
  std::uint32_t tier;
  const void* keys;
  std::size_t count;
};

class Entries {
 public:
  /// Records that `slot` holds these keys in `tier` (0 removes them). Returns false if the index is full; some of the
  /// keys may then have been applied.
  virtual bool apply(std::uint32_t slot, const void* keys, std::size_t count, std::uint32_t tier) = 0;
  /// Replaces all entries of the slot. Returns false if the index is full.
  virtual bool replace(std::uint32_t slot, const std::vector<TierKeys>& groups) = 0;
  /// Removes all entries of the slot and clears its hidden flag.
  virtual void remove(std::uint32_t slot) = 0;
  /// Excludes the slot from query results, or includes it again.
  virtual void hide(std::uint32_t slot, bool hidden) = 0;
  /// Returns the XOR of entry_checksum over the slot's entries. Takes constant time, as does count().
  virtual std::uint64_t checksum(std::uint32_t slot) const = 0;
  virtual std::size_t count(std::uint32_t slot) const = 0;
  /// Lists the slot's keys, indexed by tier - 1.
  virtual void list(std::uint32_t slot, std::vector<std::uint64_t> (&by_tier)[4]) const = 0;

 protected:
  ~Entries() = default;
};

inline constexpr const char* kEntriesCapsule = "p2pkv.index.Entries";

}  // namespace p2pkv::index
