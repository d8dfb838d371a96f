// A thread pool that copies and checksums memory without the GIL.
#pragma once
#include <condition_variable>
#include <list>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

#include "completions.hpp"
#include "destination.hpp"

namespace p2pkv {

// The kind of a job. `verify` checks and commits blocks whose bytes are already in their slots.
enum class Work : int { copy = 0, copy_hash = 1, hash = 2, verify = 3 };

struct WorkItem {
    void* dst;
    const void* src;
    size_t length;
};

struct WorkDone {
    uint64_t job;
    std::vector<unsigned char> ok;  // one byte per item: 1 = done, 0 = SIGBUS or the deadline passed
    std::vector<Digest> digests;    // one per item; zero where nothing was hashed
    std::vector<unsigned char> statuses;  // per block, for `verify` jobs; `ok` then means also copied to the engine
};

class Workers {
  public:
    explicit Workers(unsigned threads);
    ~Workers();

    int fd() const { return completions_.fd(); }
    void submit(uint64_t job, Work work, std::vector<WorkItem> items, CopyDeadline deadline);
    // Queue a verification job. `expected` holds the holder's checksum of each block.
    void verify(uint64_t job, store::Store& store, std::vector<Destination> blocks, std::vector<Digest> expected);
    std::vector<WorkDone> drain() { return completions_.drain(); }
    void stop();

  private:
    struct Job {
        Work work = Work::copy;
        std::vector<WorkItem> items;
        CopyDeadline deadline{};
        store::Store* store = nullptr;  // this and the next two fields are for `verify` jobs
        std::vector<Destination> blocks;
        std::vector<Digest> expected;
        size_t count = 0;  // of items or blocks
        size_t next = 0;
        size_t finished = 0;
        WorkDone result;
    };
    void enqueue(std::shared_ptr<Job> job);
    static void run_one(Job& job, size_t index);
    void run();

    std::mutex mutex_;
    std::condition_variable wake_;
    std::list<std::shared_ptr<Job>> jobs_;  // in round-robin order
    bool stopping_ = false;
    Completions<WorkDone> completions_;
    std::vector<std::thread> threads_;
};

}  // namespace p2pkv
