// The journal record, from which the disk tier's metadata is rebuilt after a restart. docs/storage-formats.md specifies it;
// a change that earlier releases would misread needs a new format version.
#pragma once
#include <cstdint>

#include "store_types.hpp"

namespace p2pkv::store {

// A record of kind `returned` only sets a stored block's flag. Its length is 0, for which releases up to 1.4.0 skip it.
enum class Kind : uint8_t { here = 1, gone = 2, returned = 3 };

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
    uint8_t returned;  // 1 or 0; affects only the eviction order
    uint8_t zero;
};
static_assert(sizeof(Record) == 128 && alignof(Record) == 8);

}  // namespace p2pkv::store
