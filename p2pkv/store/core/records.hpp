// The journal record, from which the disk tier's metadata is rebuilt after a restart. docs/storage-formats.md specifies it;
// any change needs a new format version.
#pragma once
#include <cstdint>

#include "store_types.hpp"

namespace p2pkv::store {

enum class Kind : uint8_t { here = 1, gone = 2 };

// Little-endian, 128 bytes. `generation` orders the records: it increases with every slot allocation.
struct Record {
    uint64_t check;  // XXH3-64 of the rest
    uint64_t generation;
    uint64_t space;
    uint64_t offset;
    uint32_t length;
    uint32_t unit;  // the first unit of the slot's extent
    uint32_t units;
    Kind kind;
    uint8_t key_bytes;
    char key[kKeyBytesMax];
    Digest checksum;  // of the block's bytes
    uint8_t zero[2];
};
static_assert(sizeof(Record) == 128 && alignof(Record) == 8);

}  // namespace p2pkv::store
