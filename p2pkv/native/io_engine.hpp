// Runs many receive transfers on one thread with epoll, so a stalled peer costs a table entry instead of a thread.
#pragma once
#include <atomic>
#include <memory>
#include <mutex>
#include <thread>
#include <unordered_map>

#include "completions.hpp"
#include "transfer.hpp"

namespace p2pkv {

class IoEngine {
  public:
    explicit IoEngine(size_t transfers_max);
    ~IoEngine();

    int fd() const { return completions_.fd(); }
    // Start a transfer. Returns false, without starting it, if the table is full or the engine is stopped.
    bool submit(std::unique_ptr<Receive> transfer);
    // Cancel a transfer. It still gets a final event: `cancelled`, unless it had already ended.
    void cancel(uint64_t job);
    std::vector<IoEvent> drain() { return completions_.drain(); }
    void stop();

  private:
    struct Entry {
        std::unique_ptr<Receive> transfer;
        uint32_t armed = 0;
        bool cancelled = false;
    };
    void run();
    void step(uint64_t job);
    void finish(uint64_t job, Entry& entry);
    void report(Receive& transfer);
    void report_progress();
    void sweep();
    void arm_timer(Clock::time_point when);
    void wake();

    const size_t transfers_max_;
    const int epoll_;
    const int wake_fd_;
    const int timer_fd_;  // fires at the earliest deadline: submitting never has to wake the thread
    std::mutex mutex_;  // guards the map's shape; an entry's transfer is touched by the I/O thread only
    std::unordered_map<uint64_t, Entry> entries_;
    Clock::time_point timer_at_ = Clock::time_point::max();
    // The transfers that may have progress to report, and whether each has run since the last check. I/O thread only.
    std::unordered_map<Receive*, bool> active_;
    Clock::time_point check_at_;
    bool stopping_ = false;
    Completions<IoEvent> completions_;
    std::thread thread_;
};

}  // namespace p2pkv
