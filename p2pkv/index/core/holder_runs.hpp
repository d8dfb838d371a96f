// The result of a query for holders: runs of adjacent keys that have the same holders.
#pragma once

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

namespace p2pkv::index {

/// Each run is packed as the index after its last key, its number of holders, and node << 8 | tier for each holder.
class HolderRuns {
 public:
  /// Gives the keys from the previous call's `stop` up to this one these holders.
  void add(std::uint32_t stop, std::span<const std::uint32_t> holders) {
    if (words_.empty() || !std::ranges::equal(holders, std::span(words_).subspan(last_ + 2))) {
      last_ = words_.size();
      words_.push_back(stop);
      words_.push_back(static_cast<std::uint32_t>(holders.size()));
      words_.insert(words_.end(), holders.begin(), holders.end());
    }
    words_[last_] = stop;
  }

  std::vector<std::uint32_t> take() { return std::move(words_); }

 private:
  std::vector<std::uint32_t> words_;
  std::size_t last_ = 0;  // where the last run starts
};

}  // namespace p2pkv::index
