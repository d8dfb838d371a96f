// The threads that read ranges of blocks from the disks into arena slots. Each disk has its own threads and queue, so a
// hung disk delays only its own blocks. The caller verifies the bytes. Thread-safe.
#pragma once
#include <condition_variable>
#include <deque>
#include <memory>
#include <thread>

#include "block_file.hpp"
#include "completions.hpp"

namespace p2pkv::disk {

enum class ReadState : uint8_t { missing, queued, reading, read, busy, cancelled };  // as in p2pkv.store.tier

// One request. The vectors have an entry per slot.
struct Read {
    uint64_t id = 0;
    store::Blocks slots;
    std::vector<store::Digest> checksums;
    std::atomic<double> first_block_at{0};
    // Guarded by the readers' mutex.
    std::vector<ReadState> states;
    size_t parts_left = 0;
    uint64_t unreported_bytes = 0;
};

class Readers {
  public:
    struct Options {
        unsigned threads;       // per disk
        uint64_t report_bytes;  // a request is reported whenever this much more has been read, and at its end
        unsigned errors_max;    // after this many consecutive errors, a request's other blocks on that disk are missing
    };
    Readers(const std::vector<BlockFile*>& files, char* arena, const Options& options);
    ~Readers();

    // Pin the blocks for which `slots` are reserved, and queue their reads. `wanted` has a flag per slot, and `usable`
    // one per disk.
    std::shared_ptr<Read> start(uint64_t id, store::Blocks slots, std::string_view wanted, std::string_view usable, double ttl_s);
    std::vector<ReadState> states(const Read& read);
    // Cancel the queued blocks. Those that are being read continue, and the request ends with the last of them.
    void cancel(Read& read);
    // Let the threads exit. Returns false if one is still reading after the timeout; the destructor would wait for it.
    bool stop(double timeout_s);

    Completions<uint64_t> reports;  // request ids

  private:
    struct Item {
        size_t index;     // in the request
        uint64_t offset;  // on the disk
    };
    // A request's blocks on one disk.
    struct Part {
        std::shared_ptr<Read> read;
        uint64_t lease = 0;
        std::vector<Item> items;
        size_t next = 0, reading = 0;
        unsigned errors = 0;
    };
    struct Disk {
        explicit Disk(BlockFile& file) : file(file) {}
        BlockFile& file;
        std::deque<std::shared_ptr<Part>> queue;
        std::condition_variable wake;
    };

    static std::shared_ptr<Part> pin(Disk& disk, const std::shared_ptr<Read>& read, std::string_view wanted, double ttl_s);
    void run(Disk& disk);
    void join();
    static void skip_rest(Disk& disk, const std::shared_ptr<Part>& part, ReadState state);
    void end_if_done(Disk& disk, Part& part);

    char* const arena_;
    const Options options_;
    std::mutex mutex_;
    std::deque<Disk> disks_;
    bool stopping_ = false;
    size_t exited_ = 0;
    std::condition_variable on_exit_;
    std::vector<std::thread> threads_;
};

}  // namespace p2pkv::disk
