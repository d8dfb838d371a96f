// Generates unguessable 64-bit lease ids, drawn from the kernel's random generator 512 at a time.
#pragma once
#include <array>
#include <atomic>
#include <cstdint>
#include <optional>

namespace p2pkv::store {

class LeaseIds {
  public:
    using Batch = std::array<uint64_t, 512>;  // 4 KiB: one system call of some 10 us per 512 leases

    // With a seed, the ids are the predictable sequence mix64(seed + 1), mix64(seed + 2), ... For tests.
    explicit LeaseIds(std::optional<uint64_t> seed) : seed_(seed) {}

    // Whether the caller should draw a batch before taking the store's mutex. Needs no lock.
    bool low() const { return !seed_ && left_.load(std::memory_order_relaxed) < kLow; }
    // Fill a batch from getrandom(2). Call this without the mutex. Throws std::system_error.
    static void draw(Batch* batch);

    // The remaining methods require the store's mutex.
    void refill(const Batch& batch);
    bool empty() const { return !seed_ && left_.load(std::memory_order_relaxed) < kSpare; }
    uint64_t next();  // requires !empty(). The caller must retry if the result is 0 or already in use

  private:
    static constexpr size_t kLow = 128;  // leases that may be granted while another thread draws
    static constexpr size_t kSpare = 8;  // enough for retries: eight unusable ids in a row do not happen in practice
    const std::optional<uint64_t> seed_;
    uint64_t count_ = 0;
    std::atomic<size_t> left_{0};
    Batch batch_{};
};

// Finalizer of splitmix64, as p2pkv.types.mix64.
uint64_t mix64(uint64_t x);

// Return 64 random bits from the kernel. Throws std::system_error.
uint64_t random64();

}  // namespace p2pkv::store
