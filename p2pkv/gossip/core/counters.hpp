// Replay protection: each frame counter is accepted only once.
//
// A sliding window as in IPsec (RFC 4303, 3.4.3). A new highest counter advances the window, a counter inside the window
// is accepted if its bit is not yet set, and a counter behind the window is rejected.
#pragma once

#include <bitset>
#include <cstdint>

namespace p2pkv::gossip {

/// The frame counters that one remote incarnation has used.
class ReplayWindow {
 public:
  /// Window size in frames: about two seconds of traffic from a busy sender.
  static constexpr std::uint64_t kFrames = 1'024;

  /// A counter value that is never accepted, because the next one would wrap around to 0.
  static constexpr std::uint64_t kNever = ~std::uint64_t{0};

  bool fresh(std::uint64_t counter) const {
    if (counter >= next_) return counter != kNever;
    return next_ - counter <= kFrames && !seen_[counter % kFrames];
  }
  void use(std::uint64_t counter) {
    if (counter >= next_) {
      if (counter - next_ >= kFrames)
        seen_.reset();
      else
        for (std::uint64_t passed = next_; passed <= counter; ++passed) seen_[passed % kFrames] = false;
      next_ = counter + 1;
    }
    seen_[counter % kFrames] = true;
  }

 private:
  std::uint64_t next_ = 0;  // the highest counter used, plus one
  std::bitset<kFrames> seen_;
};

}  // namespace p2pkv::gossip
