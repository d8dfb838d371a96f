#include "pending.hpp"

#include <algorithm>
#include <limits>

namespace p2pkv::index {

namespace {

constexpr std::size_t kGapsTolerated = 1 << 15;  // skipping this many takes microseconds
constexpr std::size_t kAhead = 16;

}  // namespace

void Pending::put(Change change) {
  Changes& list = list_of(change);
  const auto place = places_.find(change.key);
  count(change, 1);
  if (place != nullptr && &list_of(**place) == &list) {
    count(std::exchange(**place, change), -1);
    return;
  }
  if (place != nullptr) {
    Changes& before = list_of(**place);
    end(**place);
    tidy(before);
  }
  places_.insert(change.key, &list.queue.emplace_back(change));
}

void Pending::end(Change& change) {
  count(change, -1);
  places_.erase(change.key);
  ++list_of(change).gaps;
  change.published = change.tier;
}

void Pending::tidy(Changes& list) {
  for (; list.gaps != 0 && list.queue.front().ended(); --list.gaps) list.queue.pop_front();
  for (; list.gaps != 0 && list.queue.back().ended(); --list.gaps) list.queue.pop_back();
  if (list.gaps > list.queue.size() / 2 + kGapsTolerated) close_gaps(list, 0);
}

void Pending::close_gaps(Changes& list, std::size_t first) {
  auto to = list.queue.begin() + static_cast<std::ptrdiff_t>(first);
  for (auto from = to; from != list.queue.end(); ++from) {
    if (from->ended()) continue;
    if (to != from) places_.exchange(from->key, &(*to = *from));
    ++to;
  }
  list.gaps -= static_cast<std::size_t>(list.queue.end() - to);
  list.queue.erase(to, list.queue.end());
}

void Pending::record(Key key, std::uint32_t tier, std::uint32_t published, double due) {
  const auto found = places_.find(key);
  if (tier == published) {
    if (found == nullptr) return;
    Changes& list = list_of(**found);
    end(**found);
    tidy(list);
    return;
  }
  const bool waits = found != nullptr && tier != 0 && (*found)->tier != 0;
  put({key, tier, published, waits ? (*found)->due : due});
}

std::vector<Pending::Groups> Pending::take(double now, std::size_t room, std::size_t most) {
  std::vector<Change*> due, taken;
  std::size_t first = additions_.queue.size(), gaps = 0;
  for (auto change = additions_.queue.rbegin(); first != 0 && due.size() < (room + 1) / 2; ++change, --first) {
    gaps += change->ended();
    if (!change->ended() && change->due <= now) due.push_back(&*change);
  }
  for (auto change = removals_.queue.begin(); change != removals_.queue.end() && taken.size() < room - due.size(); ++change)
    if (!change->ended()) taken.push_back(&*change);
  // A prompt keeps its order, so that indexes store it as runs and look it up with one probe per page.
  taken.insert(taken.end(), due.rbegin(), due.rend());
  std::vector<Groups> batches;
  for (std::size_t i = 0; i < taken.size(); ++i) {
    if (i + kAhead < taken.size()) prefetch(taken[i + kAhead]->key);
    if (i == batches.size() * most) batches.emplace_back()[taken[i]->tier].reserve(most * sizeof(Key));
    batches.back()[taken[i]->tier].append(reinterpret_cast<const char*>(&taken[i]->key), sizeof(Key));
    end(*taken[i]);
  }
  if (gaps > kGapsTolerated) close_gaps(additions_, first);  // a backlog is published from its newest end
  tidy(additions_);
  tidy(removals_);
  return batches;
}

void Pending::restart(const std::vector<std::pair<std::uint32_t, Keys>>& before) {
  Pending restarted;
  for (const auto& [tier, keys] : before) {
    for (std::size_t i = 0; i < keys.size(); ++i) {
      const auto found = places_.find(keys[i]);
      if (found == nullptr || (*found)->tier != 0)
        restarted.put({keys[i], tier, 0, -std::numeric_limits<double>::infinity()});
    }
  }
  for (const Change& change : additions_.queue)
    if (!change.ended()) restarted.put({change.key, change.tier, 0, change.due});
  std::swap(*this, restarted);
}

Pending::Groups Pending::additions() const {
  Groups groups;
  for (const Change& change : additions_.queue)
    if (!change.ended()) groups[change.tier].append(reinterpret_cast<const char*>(&change.key), sizeof(Key));
  return groups;
}

}  // namespace p2pkv::index
