#include "history.hpp"

#include <algorithm>
#include <string>

#include "prefix_index.hpp"
#include "random_seed.hpp"

namespace p2pkv::index {
namespace {

constexpr double kTicksPerS = 8;
constexpr std::uint32_t kTicksMask = (1U << 30U) - 1;
constexpr double kTimeMaxS = 1e15;
constexpr std::size_t kRecordsMax = std::size_t{1} << 30U;
// The multiple of the cell's blocks that the table covers. No affordable memory would have kept an older block.
constexpr double kCoverage = 8;
// Queries move to a finer sample once it has been recorded for a whole period, if it is finer by this ratio.
constexpr double kPeriodS = 6 * 3600, kRefineRatio = 2;
constexpr double kReachWeight = 1.0 / 256;

}  // namespace

History::History(std::size_t records, std::vector<double> ages_s, std::uint64_t seed) : ages_s_(std::move(ages_s)), seed_(seed) {
  if (records == 0 || records > kRecordsMax) throw Invalid("a history has 1.." + std::to_string(kRecordsMax) + " records");
  buckets_.resize((records * sizeof(Record) + sizeof(Bucket) - 1) / sizeof(Bucket));
}

void History::set_time(double now_s) {
  if (!(now_s >= now_s_ && now_s < kTimeMaxS)) throw Invalid("the time of a history must be finite and must not decrease");
  now_s_ = now_s;
  ticks_ = static_cast<std::uint32_t>(static_cast<std::uint64_t>(now_s * kTicksPerS));
}

void History::fit(double blocks, double stride) {
  const auto records = static_cast<double>(buckets_.size() * sizeof(Bucket) / sizeof(Record));
  recorded_ = Sampler(std::max(stride, blocks * kCoverage / records));
  period_stride_ = std::max(period_stride_, recorded_.stride());
  if (period_stride_ > queried_.stride()) queried_ = Sampler(period_stride_);
  if (now_s_ - period_began_s_ < kPeriodS) return;
  if (period_stride_ * kRefineRatio <= queried_.stride()) {
    queried_ = Sampler(period_stride_);
    complete_since_s_ = period_began_s_;
  }
  period_began_s_ = now_s_;
  period_stride_ = recorded_.stride();
}

double History::reach_s() const { return now_s_ - std::max(forgotten_at_s_, complete_since_s_); }

double History::age_s(const Record& record) const { return ((ticks_ - record.ticks) & kTicksMask) / kTicksPerS; }

void History::record(Key key, Fate fate) {
  const std::uint64_t hashed = hash(key);
  const auto tag = static_cast<std::uint32_t>(hashed);
  Record moved{tag, ticks_ & kTicksMask, static_cast<std::uint32_t>(fate) & 3U};
  for (Record& place : buckets_[bucket_of(hashed)].records) {
    std::swap(place, moved);
    if (moved.tag == tag) return;
  }
  const double recorded_at_s = Fate{moved.fate} == Fate::kUnknown ? 0 : now_s_ - age_s(moved);
  forgotten_at_s_ += (recorded_at_s - forgotten_at_s_) * kReachWeight;
}

Fates History::no_fates() const { return {std::vector<std::uint32_t>(static_cast<std::size_t>(Fate::kEvicted) + ages_s_.size() + 1)}; }

const History::Record* History::find(Key key) const {
  const std::uint64_t hashed = hash(key);
  const auto& records = buckets_[bucket_of(hashed)].records;
  const auto found = std::ranges::find(records, static_cast<std::uint32_t>(hashed), &Record::tag);
  return found == records.end() ? nullptr : &*found;
}

bool History::has_departed(Key key) const {
  const Record* const found = find(key);
  return found != nullptr && Fate{found->fate} >= Fate::kLost;
}

void History::count_miss(Key key, Fates& fates) {
  const Record* const found = find(key);
  const Fate fate = found == nullptr ? Fate::kUnknown : Fate{found->fate};
  auto at = static_cast<std::size_t>(fate);
  if (fate == Fate::kUnknown) record(key, Fate::kComputed);
  if (fate == Fate::kEvicted) {
    at += static_cast<std::size_t>(std::ranges::lower_bound(ages_s_, age_s(*found)) - ages_s_.begin());
    fates.evicted_age_s += age_s(*found);
  }
  ++fates.counts[at];
}

// --- the index's use of its history, which writer_ guards

void PrefixIndex::keep_history(std::size_t records, std::vector<double> ages_s) {
  auto history = std::make_unique<History>(records, std::move(ages_s), random_seed());
  const std::lock_guard writing(writer_);
  history_ = std::move(history);
}

History& PrefixIndex::history_at(double now_s) {
  if (!history_) throw Invalid("the index keeps no history");
  history_->set_time(now_s);
  return *history_;
}

std::pair<double, double> PrefixIndex::advance_history(double now_s) {
  const std::lock_guard writing(writer_);
  History& history = history_at(now_s);
  // The history may select only keys that every node announces. It would never see the others leave.
  double blocks = static_cast<double>(table_.keys()), stride = 1;
  for (const Node& node : nodes_) {
    if (node.sampler.selects_all()) continue;
    stride = std::max(stride, node.sampler.stride());
    for (std::uint32_t tier = node.fastest_sampled; tier <= kTierMax; ++tier)
      blocks += static_cast<double>(node.by_tier[tier - 1]) * (node.sampler.stride() - 1);
  }
  history.fit(blocks, stride);
  return {history.reach_s(), history.stride()};
}

void PrefixIndex::record_departures(const Page& page, Mask gone, Fate fate) {
  for (Mask left = gone; left != 0; left &= left - 1) {
    const auto place = static_cast<unsigned>(std::countr_zero(left));
    if (history_->is_recorded(page.keys[place])) {
      history_->prefetch(page.keys[place]);
    } else {
      gone &= ~ones(place, 1);
    }
  }
  for (; gone != 0; gone &= gone - 1) history_->record(page.keys[std::countr_zero(gone)], fate);
}

Fates PrefixIndex::explain_misses(const Keys& keys, double now_s) {
  check_length(keys);
  const std::lock_guard writing(writer_);
  History& history = history_at(now_s);
  std::vector<Key> sample;
  for (std::size_t i = 0; i < keys.size(); ++i) {
    if (!history.is_queried(keys[i])) continue;
    sample.push_back(keys[i]);
    history.prefetch(keys[i]);
    table_.prefetch(keys[i]);
  }
  Fates fates = history.no_fates();
  for (const Key key : sample) {
    if (const Position at = table_.find(key); at == kNowhere) {
      history.count_miss(key, fates);
    } else {  // it has arrived since the lookup, or only unreachable nodes hold it
      const bool arrived = visible({0, 1, page_of(at), place_of(at)}) != 0;
      ++fates.counts[static_cast<std::size_t>(arrived ? Fate::kComputed : Fate::kLost)];
    }
  }
  return fates;
}

std::vector<Departure> PrefixIndex::departures(const Keys& keys) {
  check_length(keys);
  const std::lock_guard writing(writer_);
  if (!history_) throw Invalid("the index keeps no history");
  std::vector<Departure> found(keys.size(), Departure::kNotSampled);
  for (std::size_t i = 0; i < keys.size(); ++i) {
    if (!history_->is_queried(keys[i])) continue;
    const Position at = table_.find(keys[i]);
    const bool departed = at == kNowhere ? history_->has_departed(keys[i]) : visible({0, 1, page_of(at), place_of(at)}) == 0;
    found[i] = departed ? Departure::kDeparted : Departure::kNone;
  }
  return found;
}

}  // namespace p2pkv::index
