// State machines for one request and response on a non-blocking socket. A single I/O thread drives each.
#pragma once
#include <sys/uio.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "destination.hpp"

namespace p2pkv {

using Clock = std::chrono::steady_clock;

// How a transfer ended; p2pkv/transport/io_workers.py mirrors these numbers.
enum class Code : int {
    ok = 0,
    timeout = 1,    // the deadline passed
    closed = 2,     // the other side closed or reset the connection
    protocol = 3,   // the peer violated the protocol
    cancelled = 4,  // cancel() or stop()
    refused = 5,    // the holder replied with ERROR; `detail` is its msgpack body
};

struct IoEvent {
    uint64_t job = 0;
    bool final = false;
    Code code = Code::ok;
    uint32_t first = 0;  // index of the block that statuses[0] is about
    std::vector<unsigned char> statuses;
    std::vector<unsigned char> placed;  // per block: 1 if it was also copied to the engine
    uint64_t bytes = 0;  // payload bytes moved by the whole job so far
    double waited_s = 0;  // time to the first response byte; 0 if none has arrived
    std::string detail;
};

// The base class of the sending and receiving sides of a transfer.
class Transfer {
  public:
    // The socket event that a transfer waits for.
    enum class Want { read, write, done };

    explicit Transfer(int fd) : fd(fd) {}

    const int fd;
    Code code = Code::ok;
    std::string detail;

  protected:
    Want fail(Code why, std::string text = {}) {
        code = why;
        detail = std::move(text);
        return Want::done;
    }
    // Translate errno into the transfer's next state after a failed system call.
    Want on_errno(Want when_it_would_block);
};

// The reader's side of a GET: sends the request, reads the response frame, then receives the blocks directly into their
// slots and verifies each as it arrives.
class Receive : public Transfer {
  public:
    // A report is due after `progress_bytes`, once the total has doubled or 20 ms have passed; after 100 ms if less arrives.
    Receive(uint64_t job, int fd, Clock::time_point deadline, std::string request, store::Store& store, std::vector<Destination> blocks,
            uint64_t progress_bytes);
    // Send the request immediately, from the submitting thread. Never blocks.
    Want begin() { return send_request(); }
    // Moves bytes until the socket would block, the turn's budget is used, or the transfer ends. Never blocks.
    Want step();
    // Whether a progress report is due.
    bool has_progress() const;
    bool has_unreported_blocks() const { return reported_ < block_; }
    // Return the progress since the last report. Blocks never reported when the transfer ends are still reserved.
    IoEvent take_progress();

    const uint64_t job;
    const Clock::time_point deadline;

  private:
    enum class State { request, header, refusal, records, payload };
    Want send_request();
    Want read_frame();
    Want on_header();
    Want on_records(std::span<const unsigned char> records);
    Want read_payload();
    size_t next_slots(iovec* parts);
    void take(size_t bytes);
    bool next_block();

    store::Store& store_;
    std::vector<Destination> blocks_;
    const uint64_t progress_bytes_;
    State state_ = State::request;
    std::string request_;
    size_t sent_ = 0;
    std::vector<unsigned char> frame_;  // sized so that reading the frame never consumes payload bytes
    size_t frame_got_ = 0;
    size_t frame_wanted_;  // first the header's length, then the whole frame's
    const Clock::time_point started_ = Clock::now();
    Clock::time_point first_byte_at_{};
    std::vector<unsigned char> statuses_;
    std::vector<Digest> expected_;
    size_t block_ = 0;     // block being received
    BlockVerifier verifier_;          // for that block
    size_t reported_ = 0;  // blocks already reported
    uint64_t unreported_bytes_ = 0;  // payload bytes not reported yet
    Clock::time_point reported_at_ = started_;
    uint64_t bytes_ = 0;
};

struct FileRun {
    uint64_t offset;
    uint64_t length;
};

// The holder's side of a GET: sends a prepared header, then ranges of the arena. It uses sendfile, or copies from the
// mapping if `file` is -1. The first bytes are copied along with the header, so a small response takes one system call.
class Send : public Transfer {
  public:
    Send(int fd, std::string header, int file, const unsigned char* mapping, std::vector<FileRun> runs);
    // Send until the socket would block, the turn's budget is used, or the response is complete. Never blocks.
    Want step();
    // Payload bytes that went into the socket.
    uint64_t bytes() const { return bytes_; }

  private:
    std::string header_;
    size_t header_sent_ = 0;
    const int file_;
    const unsigned char* const mapping_;
    std::vector<FileRun> runs_;
    size_t run_ = 0;
    uint64_t run_sent_ = 0;
    uint64_t bytes_ = 0;
};

}  // namespace p2pkv
