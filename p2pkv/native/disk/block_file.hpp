// Blocking reads and writes of one disk's blocks, which keep its metadata and its journal current. Thread-safe.
#pragma once
#include <array>
#include <atomic>
#include <list>
#include <mutex>
#include <span>
#include <vector>

#include "journal_file.hpp"
#include "store.hpp"

namespace p2pkv::disk {

enum class WriteOutcome : uint8_t { postponed, written, declined, evicted, failed };  // as in p2pkv.store.tier
enum class Operation : uint8_t { read, write, move, journal };                        // as in p2pkv.store.disk

struct IoResult {
    Operation operation;
    int error;  // an errno, or 0
};

// A disk's reads or writes since it was opened.
struct Activity {
    uint64_t blocks = 0, bytes = 0;  // transferred without an error
    double busy_s = 0;               // with at least one operation in flight, up to the end of the latest
    double silent_s = 0;             // for how long operations have been in flight without one ending
    size_t in_flight = 0;
};

double monotonic_s();
// Direct I/O transfers whole pages.
using store::kPageBytes;
constexpr uint64_t whole_pages(uint64_t bytes) { return (bytes + kPageBytes - 1) / kPageBytes * kPageBytes; }

class BlockFile {
  public:
    // The caller keeps all three open for as long as any thread uses this object.
    BlockFile(int fd, store::Store& metadata, JournalFile& journal) : metadata(metadata), fd_(fd), journal_(journal) {}

    // Read the pinned copy at `offset` into an arena slot. A copy that cannot be read is deleted.
    bool read(uint64_t offset, const store::Block& slot, char* arena);
    // Write an arena block. It needs no lease: the copy is discarded if the block is evicted meanwhile.
    WriteOutcome write(const store::Block& block, const char* arena);
    // Read whole pages to test the device, without counting or reporting anything. Returns 0 or an errno.
    int probe(uint64_t offset, char* pages, uint64_t bytes) const;

    // Return the errors since the last call, and the first success after each, in order.
    std::vector<IoResult> take_results();
    // Return when the oldest read or write in flight began, or infinity if there is none.
    double busy_since(bool writing) const;
    Activity activity(bool writing) const;

    store::Store& metadata;
    std::atomic<uint64_t> written_blocks{0}, written_bytes{0}, read_blocks{0}, read_bytes{0};
    std::atomic<uint64_t> moved_bytes{0};  // the part of `written_bytes` that moves caused, until the caller resets it

  private:
    class InFlight;
    store::BlockRef reserve(const store::Block& block);
    void move(const store::Move& move);
    void append_to_journal(std::string_view record);
    void report(Operation operation, int error);

    const int fd_;
    JournalFile& journal_;
    std::mutex reserve_mutex_;  // or several writers would move the same retained blocks
    mutable std::mutex mutex_;  // guards the rest, and is never held during I/O
    std::vector<IoResult> results_;
    std::array<bool, 2> success_reported_{};  // from here on: for reads, then for writes
    std::array<std::list<double>, 2> began_;
    std::array<Activity, 2> totals_;
    std::array<double, 2> silent_since_{};
};

// Write the blocks that no `readable` disk has, in order. Each goes to the `writable` disk that its hash selects, or to
// another if that one is congested or fails. Stops if no disk can write a block or after `seconds`, and postpones the rest.
std::vector<WriteOutcome> write_blocks(std::span<BlockFile* const> writable, std::span<BlockFile* const> readable,
                                       const store::Blocks& blocks, const char* arena, double seconds);

}  // namespace p2pkv::disk
