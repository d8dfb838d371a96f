#include "holdings.hpp"

#include <algorithm>

#include "holder_runs.hpp"

namespace p2pkv::index {

Holdings::Holdings(const PrefixIndex& index, const Keys& keys, std::int64_t only) : index_(index), length_(keys.size()) {
  PrefixIndex::check_length(keys);
  copy_entries(keys, only);
  std::sort(held_.begin(), held_.end(), [](const Held& a, const Held& b) { return a.node < b.node; });
  infer(keys);
}

void Holdings::copy_entries(const Keys& keys, std::int64_t only) {
  const std::shared_lock lock(index_.lock_);
  std::vector<std::uint32_t> row_of(index_.nodes_.size(), 0);  // index in held_ + 1
  Walk walk(index_.pages_, index_.table_, keys);
  KeyRun run;
  while (walk.next(run, length_)) {
    if (!run.found()) continue;
    const Page& page = index_.pages_[run.page];
    const std::uint32_t first = only == kAllNodes ? 0 : page.find(make_owner(static_cast<std::uint32_t>(only), 0));
    for (std::uint32_t o = first; o < page.owners(); ++o) {
      const std::uint32_t node = node_of(page.owner()[o]);
      if (only != kAllNodes && node != only) break;
      const PrefixIndex::Node& state = index_.nodes_[node];
      Mask mask = (page.mask()[o] & run.mask()) >> run.place;
      if (mask == 0 || state.hidden) continue;
      if (row_of[node] == 0) {
        held_.push_back({node, state.sampler, state.fastest_sampled, {}});
        row_of[node] = static_cast<std::uint32_t>(held_.size());
      }
      std::vector<std::uint8_t>& tiers = held_[row_of[node] - 1].tiers;
      tiers.resize(std::max<std::size_t>(tiers.size(), run.from + static_cast<std::size_t>(std::bit_width(mask))));
      for (; mask != 0; mask &= mask - 1)
        tiers[run.from + static_cast<std::size_t>(std::countr_zero(mask))] = static_cast<std::uint8_t>(tier_of(page.owner()[o]));
    }
  }
}

void Holdings::infer(const Keys& keys) {
  std::vector<std::uint32_t> ranks;
  for (Held& held : held_) {
    const Sampler sampler = held.sampler;
    if (sampler.selects_all()) continue;
    while (ranks.size() < held.tiers.size()) ranks.push_back(Sampler::rank_of(keys[ranks.size()]));
    std::uint8_t* const tiers = held.tiers.data();
    const std::uint32_t* const rank = ranks.data();
    std::uint8_t implied = 0;
    for (std::size_t i = held.tiers.size(); i-- != 0;) {
      if (tiers[i] != 0)
        implied = std::max(tiers[i], held.fastest_sampled);  // a block in an exact tier would have been announced
      else if (sampler.selects(rank[i]))
        implied = 0;
      else
        tiers[i] = implied;
    }
  }
}

std::vector<Row> Holdings::match(bool beyond) const {
  std::vector<Row> rows;
  for (const Held& held : held_) {
    const auto begin = held.tiers.begin(), end = held.tiers.end(), gap = std::find(begin, end, 0);
    if (gap == begin && !beyond) continue;
    const auto depth = static_cast<std::uint32_t>(gap - begin);
    Row row{held.node, depth, {}, depth, static_cast<std::uint32_t>(length_)};
    for (auto run = begin; run != gap;) {
      const auto next = std::find_if(run, gap, [tier = *run](std::uint8_t other) { return other != tier; });
      row.by_tier[*run - 1U] += static_cast<std::uint32_t>(next - run);
      run = next;
    }
    if (beyond && gap != end) {
      const auto is_held = [](std::uint8_t tier) { return tier != 0; };
      row.held += static_cast<std::uint32_t>(std::count_if(gap, end, is_held));
      row.resume = static_cast<std::uint32_t>(std::find_if(gap, end, is_held) - begin);
    }
    rows.push_back(row);
  }
  std::stable_sort(rows.begin(), rows.end(), [](const Row& a, const Row& b) { return a.depth > b.depth; });
  return rows;
}

std::vector<std::uint32_t> Holdings::holders(std::int64_t limit, std::int64_t start) const {
  const std::size_t most = PrefixIndex::check_limit(length_, limit);
  const std::uint32_t first = index_.check_node(start);
  std::vector<const Held*> order;
  for (const Held& held : held_) order.push_back(&held);
  std::stable_partition(order.begin(), order.end(), [&](const Held* held) { return held->node >= first; });
  HolderRuns out;
  std::vector<std::uint32_t> found;
  std::size_t shortest = 0;  // no node in `order` ends before this position
  for (std::size_t i = 0; i < length_; ++i) {
    if (i >= shortest) {
      std::erase_if(order, [&](const Held* held) { return held->tiers.size() <= i; });
      shortest = length_;
      for (const Held* held : order) shortest = std::min(shortest, held->tiers.size());
    }
    found.clear();
    for (auto held = order.begin(); held != order.end() && found.size() < most; ++held)
      if (const std::uint32_t tier = (*held)->tiers[i]; tier != 0) found.push_back(((*held)->node << 8U) | tier);
    out.add(static_cast<std::uint32_t>(i + 1), found);
  }
  return out.take();
}

std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> Holdings::presence() const {
  std::vector<std::pair<std::uint32_t, std::vector<std::uint64_t>>> rows;
  for (const Held& held : held_) {
    std::vector<std::uint64_t>& bits = rows.emplace_back(held.node, (length_ + 63) / 64).second;
    for (std::size_t i = 0; i < held.tiers.size(); ++i) bits[i / 64] |= std::uint64_t{held.tiers[i] != 0} << (i % 64);
  }
  return rows;
}

void Holdings::contains_any(unsigned char* out) const {
  std::fill_n(out, length_, 0);
  for (const Held& held : held_) {
    const std::uint8_t* const tiers = held.tiers.data();
    for (std::size_t i = 0, end = held.tiers.size(); i < end; ++i) out[i] |= static_cast<unsigned char>(tiers[i] != 0);
  }
}

std::size_t Holdings::reach() const {
  std::vector<unsigned char> known(length_);
  contains_any(known.data());
  return static_cast<std::size_t>(std::find(known.begin(), known.end(), 0) - known.begin());
}

}  // namespace p2pkv::index
