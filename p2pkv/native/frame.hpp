// The frame format of all stream sockets: a 12-byte header, then a msgpack body (binary in responses that carry blocks).
// p2pkv/wire/frame.py specifies the fields.
#pragma once
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>

namespace p2pkv::frame {

constexpr size_t kHeaderBytes = 12;
constexpr unsigned char kVersion = 1;

struct Header {
    uint32_t length;  // of the body, in bytes
    unsigned char version;
    unsigned char type;
    uint32_t request_id;
};

// Parse the kHeaderBytes bytes at `at`.
inline Header parse(const void* at) {
    const auto* bytes = static_cast<const unsigned char*>(at);
    Header header;
    std::memcpy(&header.length, bytes, sizeof header.length);
    header.version = bytes[4];
    header.type = bytes[5];
    std::memcpy(&header.request_id, bytes + 8, sizeof header.request_id);
    return header;
}

// Build a frame header. The caller appends `body_bytes` bytes.
inline std::string begin(unsigned char type, size_t body_bytes, uint32_t request_id = 0) {
    std::string out(kHeaderBytes, '\0');
    const auto length = static_cast<uint32_t>(body_bytes);
    std::memcpy(out.data(), &length, sizeof length);
    out[4] = static_cast<char>(kVersion);
    out[5] = static_cast<char>(type);
    std::memcpy(out.data() + 8, &request_id, sizeof request_id);
    return out;
}

inline std::string make(unsigned char type, uint32_t request_id, std::string_view body) {
    return begin(type, body.size(), request_id).append(body);
}

}  // namespace p2pkv::frame
