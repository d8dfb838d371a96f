// One exchange on one non-blocking socket, as a state machine that a single I/O thread steps.
#pragma once
#include <sys/uio.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "landing.hpp"

namespace p2pkv {

using Clock = std::chrono::steady_clock;

// How a transfer ended; p2pkv/transport/io.py mirrors these numbers.
enum class Code : int {
    ok = 0,
    timeout = 1,    // the deadline passed
    closed = 2,     // the other side closed or reset the connection
    protocol = 3,   // what came is not what the protocol allows
    cancelled = 4,  // cancel() or stop()
    refused = 5,    // the owner answered ERROR; `detail` is its msgpack body
};

struct IoEvent {
    uint64_t job = 0;
    bool final = false;
    Code code = Code::ok;
    uint32_t first = 0;  // index of the block that statuses[0] is about
    std::vector<unsigned char> statuses;
    std::vector<unsigned char> placed;  // per block: 1 where its bytes are in their place, too
    uint64_t bytes = 0;  // payload bytes moved by the whole job so far
    double waited_s = 0;  // from the start until the first byte of the answer; 0 if none came
    std::string detail;
};

// What both sides of an exchange have in common.
class Transfer {
  public:
    // What it waits for on its socket.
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
    // After a system call returned -1: what that means for the transfer.
    Want on_errno(Want when_it_would_block);
};

// GET: sends the request, reads the frame that answers it, then receives payloads straight into their slots, and proves each
// block as it comes.
class Receive : public Transfer {
  public:
    // Tells of what has come each time that it is `news_bytes` more, and ten times a second.
    Receive(uint64_t job, int fd, Clock::time_point deadline, std::string request, store::Store& store, std::vector<Landing> blocks,
            uint64_t news_bytes);
    // Sends the request, in the submitting thread: it goes out at once. Never blocks.
    Want begin() { return send_request(); }
    // Moves bytes until the socket would block, the turn's budget is used, or the transfer ends. Never blocks.
    Want step();
    // Whether what has come since the last time is worth telling.
    bool has_news() const;
    // What has come since the last time. In the end, blocks that are not in it did not arrive whole, and are still reserved.
    IoEvent take_news();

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
    std::vector<Landing> blocks_;
    const uint64_t news_bytes_;
    State state_ = State::request;
    std::string request_;
    size_t sent_ = 0;
    std::vector<unsigned char> frame_;  // being read; as long as it can be without taking what follows it
    size_t frame_got_ = 0;
    size_t frame_wanted_;  // the header, then all of it
    const Clock::time_point started_ = Clock::now();
    Clock::time_point first_byte_at_{};
    std::vector<unsigned char> statuses_;
    std::vector<Digest> expected_;
    size_t block_ = 0;     // block being received
    Proof proof_;          // of it
    size_t reported_ = 0;  // blocks already sent on
    uint64_t untold_ = 0;  // payload bytes not told of yet
    Clock::time_point told_at_ = started_;
    uint64_t bytes_ = 0;
};

struct FileRun {
    uint64_t offset;
    uint64_t length;
};

// Send a ready-made header, then runs of the arena: by reference out of its memfd (sendfile), or by copying out of its
// mapping (`file` is -1). The first bytes are always copied, with the header: a small answer is one system call.
class Send : public Transfer {
  public:
    Send(int fd, std::string header, int file, const unsigned char* mapping, std::vector<FileRun> runs);
    // As Receive's.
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
