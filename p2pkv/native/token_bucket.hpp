// A token bucket that limits bytes per second. It admits a response whenever the balance is positive, and may go into
// debt, so that a response larger than the bucket is not rejected forever. Thread-safe.
#pragma once
#include <algorithm>
#include <chrono>
#include <cstdint>
#include <mutex>

namespace p2pkv {

class TokenBucket {
  public:
    // A rate of 0 means no limit.
    explicit TokenBucket(double bytes_per_s) : bytes_per_s_(bytes_per_s), left_(bytes_per_s) {}

    // Return whether these bytes may be sent now, and if so charge them.
    bool take(uint64_t bytes) {
        if (bytes_per_s_ <= 0) return true;
        const auto now = std::chrono::steady_clock::now();
        std::lock_guard lock(mutex_);
        left_ = std::min(bytes_per_s_, left_ + bytes_per_s_ * std::chrono::duration<double>(now - at_).count());
        at_ = now;
        if (left_ <= 0) return false;
        left_ -= static_cast<double>(bytes);
        return true;
    }

  private:
    const double bytes_per_s_;
    std::mutex mutex_;
    double left_;  // the balance in bytes, capped at one second's allowance
    std::chrono::steady_clock::time_point at_ = std::chrono::steady_clock::now();
};

}  // namespace p2pkv
