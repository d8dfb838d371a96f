// Parses the requests on a data connection, GET and RELEASE. p2pkv/wire/frame.py defines their frames and
// p2pkv/wire/peer.py their bodies. Sans-IO; it buffers only bytes that have actually arrived.
#pragma once
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace p2pkv {

constexpr unsigned char kTypeRelease = 10;  // p2pkv/wire/peer.py
constexpr unsigned char kTypeGet = 12;
constexpr unsigned char kTypeGot = 13;
constexpr unsigned char kTypeError = 31;
constexpr size_t kGotRecordBytes = 32;     // per requested hash; see docs/protocol.md
constexpr size_t kKeysMax = 16384;         // p2pkv/wire/fields.py
constexpr size_t kRequestBytesMax = 2 << 20;  // the largest valid GET is 1.1 MiB
constexpr size_t kReleaseBytesMax = 64;    // an array of one integer
constexpr size_t kRequestsQueuedMax = 16;  // requests are served one at a time; this bounds pipelining

// A parsed GET request.
struct BlocksRequest {
    uint64_t space = 0;
    uint32_t ttl_ms = 0;
    std::vector<std::string_view> keys;  // views into the inbox
};

class Inbox {
  public:
    // Append received bytes. Returns nullptr, or a protocol error, after which the inbox must not be used.
    const char* feed(std::string_view bytes);

    // Return the next complete frame's type and body, or false if there is none. The body is valid until feed() or tidy().
    bool next(unsigned char* type, std::string_view* body);

    // Discard consumed frames, and shrink the buffer after a large request.
    void tidy();

    size_t queued() const { return queued_; }

  private:
    std::string bytes_;
    size_t taken_ = 0;    // the end of the frames already returned
    size_t scanned_ = 0;  // the end of the last complete frame
    size_t queued_ = 0;   // the number of complete frames not returned yet
};

// Both return false unless the body is exactly one valid message. Extra fields from later versions are ignored.
bool parse_get(std::string_view body, BlocksRequest* out);
bool parse_release(std::string_view body);

std::string error_frame(std::string_view code, std::string_view message);

}  // namespace p2pkv
