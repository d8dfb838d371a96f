#include "requests.hpp"

#include <algorithm>

#include "frame.hpp"
#include "msgpack.hpp"

namespace p2pkv {
namespace {

using frame::kHeaderBytes;
constexpr size_t kKeyBytesMin = 8;
constexpr size_t kKeyBytesMax = 64;
constexpr size_t kIdleBufferBytes = 64 << 10;  // the most buffer capacity that an idle connection keeps

const char* problem(const frame::Header& header) {
    if (header.version != frame::kVersion) return "unsupported frame version";
    if (header.type != kTypeGet && header.type != kTypeRelease) return "only GET and RELEASE are allowed on a data connection";
    if (header.length > (header.type == kTypeGet ? kRequestBytesMax : kReleaseBytesMax)) return "frame is too large";
    return nullptr;
}

}  // namespace

const char* Inbox::feed(std::string_view bytes) {
    tidy();
    bytes_.append(bytes);
    while (bytes_.size() - scanned_ >= kHeaderBytes) {
        const frame::Header header = frame::parse(bytes_.data() + scanned_);
        if (const char* error = problem(header)) return error;
        if (bytes_.size() - scanned_ - kHeaderBytes < header.length) break;
        scanned_ += kHeaderBytes + header.length;
        if (++queued_ > kRequestsQueuedMax) return "a data connection carries one request at a time";
    }
    return nullptr;
}

bool Inbox::next(unsigned char* type, std::string_view* body) {
    if (queued_ == 0) return false;
    const char* at = bytes_.data() + taken_;
    const frame::Header header = frame::parse(at);
    *type = header.type;
    *body = std::string_view(at + kHeaderBytes, header.length);
    taken_ += kHeaderBytes + header.length;
    --queued_;
    return true;
}

void Inbox::tidy() {
    if (taken_ == 0) return;
    bytes_.erase(0, taken_);
    scanned_ -= taken_;
    taken_ = 0;
    if (bytes_.capacity() > kIdleBufferBytes && bytes_.size() < kIdleBufferBytes) bytes_.shrink_to_fit();
}

bool parse_get(std::string_view body, BlocksRequest* out) {
    msgpack::Reader reader(body);
    uint64_t fields, count, ttl_ms;
    if (!reader.array(&fields) || fields < 3 || !reader.uint(&out->space) || !reader.array(&count)) return false;
    if (count > kKeysMax) return false;
    out->keys.clear();
    for (uint64_t i = 0; i < count; ++i) {
        std::string_view key;
        if (!reader.bin(&key) || key.size() < kKeyBytesMin || key.size() > kKeyBytesMax) return false;
        out->keys.push_back(key);
    }
    if (!reader.uint(&ttl_ms) || ttl_ms > UINT32_MAX) return false;
    out->ttl_ms = static_cast<uint32_t>(ttl_ms);
    return fields > 3 || reader.at_end();
}

bool parse_release(std::string_view body) {
    msgpack::Reader reader(body);
    uint64_t fields, lease;
    return reader.array(&fields) && fields >= 1 && reader.uint(&lease) && (fields > 1 || reader.at_end());
}

std::string error_frame(std::string_view code, std::string_view message) {
    std::string body = "\x93";  // an array of three
    for (const std::string_view text : {code, message.substr(0, 255)}) {
        body += '\xd9';
        body += static_cast<char>(text.size());
        body += text;
    }
    body += '\x90';
    return frame::make(kTypeError, 0, body);
}

}  // namespace p2pkv
