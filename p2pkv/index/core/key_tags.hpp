// A table from keys to tags that is read and written a range of keys at a time. It backs p2pkv/index/key_map.py.
//
// Entries lie in the order of their insertion. A prompt that returns is therefore read sequentially, without a probe per key.
#pragma once

#include <deque>
#include <string>
#include <utility>
#include <vector>

#include "sharded_map.hpp"

namespace p2pkv::index {

/// Not thread-safe. Tag 0 means that a key is absent.
class KeyTags {
 public:
  using Tag = std::uint64_t;
  using Runs = std::vector<std::pair<std::size_t, Tag>>;  // a number of adjacent keys, and their tag

  std::size_t size() const { return places_.size(); }

  Tag get(Key key) const {
    const std::size_t place = find(key);
    return place == 0 ? 0 : entries_[place].tag;
  }

  Runs runs(const Keys& keys) const {
    return collect(keys, [&](Key, std::size_t place) { return entries_[place].tag; });
  }

  std::string has(const Keys& keys) const {
    std::string flags;
    for (const auto& [count, tag] : runs(keys)) flags.append(count, tag != 0);
    return flags;
  }

  /// Returns the tags that were replaced.
  Runs assign(const Keys& keys, Tag tag) {
    if (tag == 0) throw Invalid("a tag must not be 0");
    return collect(keys, [&](Key key, std::size_t place) { return std::exchange(entries_[place != 0 ? place : insert(key)].tag, tag); });
  }

  /// Removes the keys that have the tag `only`, or all of them if it is 0. Returns the tags that were removed.
  Runs discard(const Keys& keys, Tag only) {
    return collect(keys, [&](Key key, std::size_t place) -> Tag {
      if (place == 0 || (only != 0 && entries_[place].tag != only)) return 0;
      if (place + kPrefetchDistance < entries_.size()) places_.prefetch(entries_[place + kPrefetchDistance].key);
      unused_.push_back(place);
      places_.erase(key);
      return std::exchange(entries_[place].tag, 0);
    });
  }

 private:
  static constexpr std::size_t kPrefetchDistance = 16;

  struct Entry {
    Key key = 0;
    Tag tag = 0;
  };

  std::size_t find(Key key) const {
    const std::size_t* place = places_.find(key);
    return place == nullptr ? 0 : *place;
  }

  std::size_t insert(Key key) {
    const std::size_t place = unused_.empty() ? entries_.size() : unused_.front();
    if (unused_.empty())
      entries_.emplace_back();
    else
      unused_.pop_front();
    entries_[place].key = key;
    places_.insert(key, place);
    return place;
  }

  /// Calls `visit` with each key and its place, which is 0 if the key is absent.
  template <class Visit>
  Runs collect(const Keys& keys, Visit&& visit) const {
    Runs out;
    for (std::size_t i = 0, place = 0; i < keys.size(); ++i) {
      if (++place == entries_.size() || entries_[place].key != keys[i] || entries_[place].tag == 0) {
        if (i + kPrefetchDistance < keys.size()) places_.prefetch(keys[i + kPrefetchDistance]);
        place = find(keys[i]);
      }
      const Tag tag = visit(keys[i], place);
      if (out.empty() || out.back().second != tag) out.emplace_back(0, tag);
      ++out.back().first;
    }
    return out;
  }

  ShardedMap<std::size_t> places_;
  std::deque<Entry> entries_ = std::deque<Entry>(1);  // the first is never used
  std::deque<std::size_t> unused_;                    // reused oldest first, which keeps their order
};

}  // namespace p2pkv::index
