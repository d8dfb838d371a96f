// A table from keys to tags that is read and written a range of keys at a time. It backs p2pkv/index/key_map.py.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "flat_map.hpp"

namespace p2pkv::index {

/// Not thread-safe. Tag 0 means that a key is absent.
class KeyTags {
 public:
  using Tag = std::uint64_t;
  using Runs = std::vector<std::pair<std::size_t, Tag>>;  // a number of adjacent keys, and their tag

  std::size_t size() const { return tags_.size(); }

  Tag get(Key key) const {
    const Tag* tag = tags_.find(key);
    return tag == nullptr ? 0 : *tag;
  }

  Runs runs(const Keys& keys) const {
    return collect(keys, [&](Key key) { return get(key); });
  }

  std::string has(const Keys& keys) const {
    std::string flags;
    for (const auto& [count, tag] : runs(keys)) flags.append(count, tag != 0);
    return flags;
  }

  /// Returns the tags that were replaced.
  Runs assign(const Keys& keys, Tag tag) {
    if (tag == 0) throw Invalid("a tag must not be 0");
    return collect(keys, [&](Key key) { return tags_.exchange(key, tag); });
  }

  /// Removes the keys that have the tag `only`, or all of them if it is 0. Returns the tags that were removed.
  Runs discard(const Keys& keys, Tag only) {
    return collect(keys, [&](Key key) -> Tag {
      const Tag tag = get(key);
      if (tag == 0 || (only != 0 && tag != only)) return 0;
      tags_.erase(key);
      return tag;
    });
  }

 private:
  static constexpr std::size_t kPrefetchDistance = 16;

  template <class Visit>
  Runs collect(const Keys& keys, Visit&& visit) const {
    Runs out;
    for (std::size_t i = 0; i < keys.size(); ++i) {
      if (i + kPrefetchDistance < keys.size()) tags_.prefetch(keys[i + kPrefetchDistance]);
      const Tag tag = visit(keys[i]);
      if (out.empty() || out.back().second != tag) out.emplace_back(0, tag);
      ++out.back().first;
    }
    return out;
  }

  FlatMap<Tag> tags_;
};

}  // namespace p2pkv::index
