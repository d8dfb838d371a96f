#include "pending.hpp"

#include <algorithm>
#include <limits>

namespace p2pkv::index {

void Pending::put(Change change) {
  Changes& list = list_of(change);
  const auto place = places_.find(change.key);
  count(change, 1);
  if (place == nullptr) {
    places_.insert(change.key, list.insert(list.end(), change));
    return;
  }
  count(**place, -1);
  Changes& before = list_of(**place);
  if (&before != &list) list.splice(list.end(), before, *place);
  **place = change;
}

void Pending::record(Key key, std::uint32_t tier, std::uint32_t published, double due) {
  const auto found = places_.find(key);
  if (tier == published) {
    if (found == nullptr) return;
    count(**found, -1);
    list_of(**found).erase(*found);
    places_.erase(key);
    return;
  }
  const bool waits = found != nullptr && tier != 0 && (*found)->tier != 0;
  put({key, tier, published, waits ? (*found)->due : due});
}

std::vector<Pending::Groups> Pending::take(double now, std::size_t room, std::size_t most) {
  std::vector<Changes::iterator> due;
  for (auto change = additions_.end(); change != additions_.begin() && due.size() < (room + 1) / 2;)
    if ((--change)->due <= now) due.push_back(change);
  std::vector<Groups> batches;
  std::size_t published = 0;
  const auto publish = [&](Changes& list, Changes::iterator change) {
    if (published++ % most == 0) batches.emplace_back();
    batches.back()[change->tier].append(reinterpret_cast<const char*>(&change->key), sizeof(Key));
    count(*change, -1);
    places_.erase(change->key);
    list.erase(change);
  };
  for (std::size_t left = std::min(removals_.size(), room - due.size()); left > 0; --left) publish(removals_, removals_.begin());
  // A prompt keeps its order, so that indexes store it as runs and look it up with one probe per page.
  for (auto change = due.rbegin(); change != due.rend(); ++change) publish(additions_, *change);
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
  for (const Change& change : additions_) restarted.put({change.key, change.tier, 0, change.due});
  std::swap(*this, restarted);
}

Pending::Groups Pending::additions() const {
  Groups groups;
  for (const Change& change : additions_) groups[change.tier].append(reinterpret_cast<const char*>(&change.key), sizeof(Key));
  return groups;
}

}  // namespace p2pkv::index
