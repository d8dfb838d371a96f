// Estimates how likely a block is to be reused, from the history of blocks of the same kind.
//
// For each kind and age (time since the last use, in half-octave steps), the model counts how many blocks reached that age
// and how many were reused at it. Blocks that have not been reused yet, or were dropped from the history, count as
// censored observations; without them every kind would look hot. A kind with few samples borrows from its parent kind.
#pragma once
#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <unordered_map>
#include <vector>

namespace p2pkv::store {

// A class of blocks: a leading 1 followed by one digit per feature, most informative first. Removing the last digit gives
// the parent kind, and 1 alone covers all blocks.
using Kind = uint32_t;
constexpr Kind kEverything = 1;
constexpr unsigned kDigitBits = 4;
constexpr Kind parent_kind(Kind kind) { return kind >> kDigitBits; }
constexpr Kind child_kind(Kind kind, uint32_t digit) { return kind << kDigitBits | digit; }

constexpr size_t kSteps = 42;  // the number of age steps; the last one is unbounded
using BySteps = std::array<double, kSteps>;

size_t step_of(double age_s);
// The age at which a step ends.
double step_end(size_t step);

// Return a block's Gittins index for each age step: its expected reuses per second held, given the best time to evict it.
// `chances` holds, for each step, the probability that a block that reaches the step is reused within it.
BySteps worth_by_age(const BySteps& chances);

// What one cache has seen of a kind in one age step. This is a stored format (docs/memory-format.md).
struct Observation {
    uint32_t kind_and_step;  // the step is in the low byte
    float used, lasted;
};
static_assert(sizeof(Observation) == 12);
constexpr size_t kObservationsMax = 1 << 14;

class ReuseModel {
  public:
    ReuseModel();
    // Record blocks that were reused at this age.
    void used(Kind kind, double age_s, double blocks) { counts_[kind].used[step_of(age_s)] += blocks; }
    // Record blocks that left the history at this age without being reused.
    void forgotten(Kind kind, double age_s, double blocks) { counts_[kind].lasted[step_of(age_s)] += blocks; }
    // Return the value of a block of this kind for each age step, as of the last `learn`.
    const BySteps& worth(Kind kind) const;
    // Return the value of a block about which nothing has been learned. It falls with every age step.
    const BySteps& prior_worth() const { return prior_worth_; }

    // Record blocks that have reached this age without reuse so far. Report all such blocks before each `learn`.
    void censored(Kind kind, double age_s, double blocks) { counts_[kind].waiting[step_of(age_s)] += blocks; }
    // Recompute the values from the recorded counts.
    void learn();
    // Return the counts as of the last `learn`. Beyond kObservationsMax, the smallest are left out.
    std::vector<Observation> observations() const;
    // Replace all counts with earlier `observations`. Invalid ones are ignored.
    void restore(const std::vector<Observation>& observed);

  private:
    struct Counts {
        BySteps used{};
        BySteps lasted{};  // blocks that left the history without reuse, by final age
        BySteps waiting{};  // blocks not reused so far, by current age
    };

    void estimate();

    BySteps prior_worth_;
    std::map<Kind, Counts> counts_;
    std::map<Kind, Counts> learned_;  // `counts_` at the last `learn`, with the waiting blocks counted as lasted
    std::unordered_map<Kind, BySteps> worth_;
};

}  // namespace p2pkv::store
