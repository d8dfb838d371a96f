// A minimal zero-copy MessagePack reader for the types in requests: unsigned integers, byte strings and arrays. It never
// reads past the end of its input, and never allocates.
#pragma once
#include <cstdint>
#include <string_view>

namespace p2pkv::msgpack {

class Reader {
  public:
    explicit Reader(std::string_view data) : data_(data) {}

    // Each returns false, and leaves the reader in a failed state, if the next item has another type.
    bool array(uint64_t* count) {
        unsigned char tag;
        if (!byte(&tag)) return false;
        if ((tag & 0xf0) == 0x90) return *count = tag & 0x0f, true;
        if (tag == 0xdc) return big_endian(2, count);
        if (tag == 0xdd) return big_endian(4, count);
        return fail();
    }
    bool uint(uint64_t* value) {
        unsigned char tag;
        if (!byte(&tag)) return false;
        if (tag < 0x80) return *value = tag, true;
        if (tag >= 0xcc && tag <= 0xcf) return big_endian(size_t{1} << (tag - 0xcc), value);
        return fail();
    }
    bool bin(std::string_view* bytes) {
        unsigned char tag;
        uint64_t length;
        if (!byte(&tag)) return false;
        if (tag < 0xc4 || tag > 0xc6) return fail();
        return big_endian(size_t{1} << (tag - 0xc4), &length) && take(length, bytes);
    }
    bool at_end() const { return good_ && at_ == data_.size(); }

  private:
    bool take(uint64_t length, std::string_view* bytes) {
        if (length > data_.size() - at_) return fail();
        *bytes = data_.substr(at_, length);
        at_ += length;
        return true;
    }
    bool fail() { return good_ = false; }
    bool byte(unsigned char* out) {
        if (!good_ || at_ >= data_.size()) return fail();
        *out = static_cast<unsigned char>(data_[at_++]);
        return true;
    }
    bool big_endian(size_t bytes, uint64_t* out) {
        if (bytes > data_.size() - at_) return fail();
        uint64_t value = 0;
        for (size_t i = 0; i < bytes; ++i) value = value << 8 | static_cast<unsigned char>(data_[at_++]);
        *out = value;
        return true;
    }

    std::string_view data_;
    size_t at_ = 0;
    bool good_ = true;
};

}  // namespace p2pkv::msgpack
