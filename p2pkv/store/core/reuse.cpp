#include "reuse.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <numeric>
#include <vector>

namespace p2pkv::store {

namespace {

constexpr double kFirstS = 0.5;
constexpr double kPerOctave = 2;
// The holding time charged for the first age step. It must be less than the second step's 0.207 s, or the newest blocks would
// be worth less than older ones with the same probability of reuse.
constexpr double kFirstHeldS = 0.2;

// The prior probability of reuse in each age step. With equal probabilities older blocks have less value, which is LRU.
constexpr double kPriorChance = 0.1;
// The weight of the prior for a kind at a given age, in observed blocks.
constexpr double kPriorBlocks = 300;
// The weight of the prior that a kind is reused as often as its parent kind, in observed reuses.
constexpr double kPriorReuses = 20;
constexpr double kChanceMax = 0.9;
// The decay of all counts at each model update. It gives a half-life of about 90,000 requests.
constexpr double kDecay = 1.0 / 64;
// Limits on the observations of other caches.
constexpr float kBlocksMax = 1e15f;
constexpr size_t kKindsMax = 4096;

BySteps lengths() {
    BySteps out{kFirstHeldS};
    for (size_t step = 1; step + 1 < kSteps; ++step) out[step] = step_end(step) - step_end(step - 1);
    out[kSteps - 1] = step_end(kSteps - 2);
    return out;
}

double sum(const BySteps& numbers) { return std::accumulate(numbers.begin(), numbers.end(), 0.0); }

// Estimate the probability of reuse in each age step. `reached` counts the blocks observed through a step or reused in it.
// `around` holds the parent kind's probabilities; without a parent, each step uses the previous step as its prior.
BySteps chances_of(const BySteps& used, const BySteps& reached, const BySteps* parent) {
    BySteps out{};
    double ratio = 1, chance = kPriorChance;
    if (parent != nullptr)
        ratio = (sum(used) + kPriorReuses) /
                (std::inner_product(reached.begin(), reached.end(), parent->begin(), 0.0) + kPriorReuses);
    for (size_t step = 0; step < kSteps; ++step) {
        if (parent != nullptr) chance = std::min(kChanceMax, ratio * (*parent)[step]);
        chance = out[step] = (used[step] + kPriorBlocks * chance) / (reached[step] + kPriorBlocks);
    }
    return out;
}

}  // namespace

double step_end(size_t step) { return kFirstS * std::exp2(static_cast<double>(step) / kPerOctave); }

size_t step_of(double age_s) {
    if (!(age_s >= kFirstS)) return 0;
    return std::min(kSteps - 1, static_cast<size_t>(std::log2(age_s / kFirstS) * kPerOctave) + 1);
}

BySteps worth_by_age(const BySteps& chances) {
    static const BySteps kLengths = lengths();
    struct Stretch {
        double reuses, seconds, left;  // expected reuses, expected holding time, and the fraction not reused by the end
    };
    BySteps worth{};
    std::vector<Stretch> ahead;  // a stack of later age ranges, with the best on top
    for (size_t step = kSteps; step-- != 0;) {
        const double chance = chances[step];
        Stretch now{chance, kLengths[step] * (1 - chance / 2), 1 - chance};
        while (!ahead.empty() && ahead.back().reuses * now.seconds > now.reuses * ahead.back().seconds) {  // holding longer pays off
            const Stretch& more = ahead.back();
            now = {now.reuses + now.left * more.reuses, now.seconds + now.left * more.seconds, now.left * more.left};
            ahead.pop_back();
        }
        ahead.push_back(now);
        worth[step] = now.reuses / now.seconds;
    }
    return worth;
}

ReuseModel::ReuseModel() {
    BySteps guess;
    guess.fill(kPriorChance);
    worth_[kEverything] = prior_worth_ = worth_by_age(guess);
}

const BySteps& ReuseModel::worth(Kind kind) const {
    for (;; kind = parent_kind(kind)) {
        const auto found = worth_.find(kind);
        if (found != worth_.end()) return found->second;
    }
}

void ReuseModel::learn() {
    learned_ = counts_;
    for (auto& [kind, counted] : learned_)
        for (size_t step = 0; step < kSteps; ++step) counted.lasted[step] += counted.waiting[step];
    estimate();
    for (auto& [kind, counted] : counts_)
        for (size_t step = 0; step < kSteps; ++step) {
            counted.used[step] *= 1 - kDecay;
            counted.lasted[step] *= 1 - kDecay;
            counted.waiting[step] = 0;
        }
}

std::vector<Observation> ReuseModel::observations() const {
    std::vector<Observation> out;
    for (const auto& [kind, counted] : learned_)
        for (uint32_t step = 0; step < kSteps; ++step)
            if (counted.used[step] != 0 || counted.lasted[step] != 0)
                out.push_back({kind << 8 | step, static_cast<float>(counted.used[step]), static_cast<float>(counted.lasted[step])});
    if (out.size() > kObservationsMax) {
        const auto weight = [](const Observation& each) { return each.used + std::abs(each.lasted); };
        std::nth_element(out.begin(), out.begin() + kObservationsMax, out.end(),
                         [&](const Observation& a, const Observation& b) { return weight(a) > weight(b); });
        out.resize(kObservationsMax);
    }
    return out;
}

// `lasted` may be negative: a cache that adopts a prompt takes back the time before its arrival.
void ReuseModel::restore(const std::vector<Observation>& observed) {
    learned_.clear();
    for (const auto& [kind_and_step, used, lasted] : observed) {
        const Kind kind = kind_and_step >> 8;
        const size_t step = kind_and_step & 0xff;
        const bool valid = kind != 0 && (std::bit_width(kind) - 1) % kDigitBits == 0 && step < kSteps;
        if (!valid || !(used >= 0 && used < kBlocksMax && std::abs(lasted) < kBlocksMax)) continue;
        if (learned_.size() == kKindsMax && !learned_.contains(kind)) continue;
        learned_[kind].used[step] += used;
        learned_[kind].lasted[step] += lasted;
    }
    counts_ = learned_;
    estimate();
}

void ReuseModel::estimate() {
    std::map<Kind, Counts> counts = learned_;
    worth_.clear();
    counts[kEverything];
    // A kind's number is larger than its parent's, so iterating in reverse visits children before their parents.
    for (auto each = counts.rbegin(); each != counts.rend(); ++each) {
        if (each->first == kEverything) continue;
        Counts& parent = counts[parent_kind(each->first)];
        for (size_t step = 0; step < kSteps; ++step) {
            parent.used[step] += each->second.used[step];
            parent.lasted[step] += each->second.lasted[step];
        }
    }
    std::unordered_map<Kind, BySteps> chances;
    for (const auto& [kind, counted] : counts) {
        BySteps reached;
        double older = 0;
        for (size_t step = kSteps; step-- != 0;) {
            reached[step] = std::max(0.0, older) + counted.used[step];
            older += counted.used[step] + counted.lasted[step];
        }
        const BySteps* parent = kind == kEverything ? nullptr : &chances.at(parent_kind(kind));
        worth_[kind] = worth_by_age(chances[kind] = chances_of(counted.used, reached, parent));
    }
}

}  // namespace p2pkv::store
