// The engine's side of the block directory: copies blocks out of the arena without a request to the agent.
#pragma once
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "../store/core/directory_layout.hpp"

namespace p2pkv {

class DirectoryReader {
  public:
    // Takes the mappings of the two directory files and of the arena, which must outlive the reader. It never reads outside
    // them, whatever they contain. `unchecked` skips the version check after a copy, for tests.
    // Throws std::invalid_argument if the table is not a block directory of this version.
    DirectoryReader(const void* table, size_t table_bytes, void* marks, size_t marks_bytes, const void* arena,
                    size_t arena_bytes, bool unchecked = false);

    // Copy a block of `length` bytes to `out`. Returns false if the block is missing, has another length, or was evicted
    // during the copy; `out` may then be partly written. Success counts as a use and as a local hit. Thread-safe.
    // `bypass_cache` selects non-temporal stores (copy.hpp).
    bool copy(uint64_t space, std::string_view key, unsigned char* out, uint64_t length, bool bypass_cache) const;

  private:
    struct Found {
        const directory::Entry* entry;
        uint64_t version, offset;
    };
    bool find(uint64_t space, std::string_view key, uint64_t length, Found* out) const;
    const directory::Bucket& bucket(uint64_t hash) const { return buckets_[hash & (header_.buckets - 1)]; }
    bool matches(const directory::Entry& entry, uint64_t space, std::string_view key) const;

    directory::Header header_;
    const directory::Bucket* buckets_;
    const directory::Entry* entries_;
    directory::Counts* counts_;
    std::atomic<unsigned char>* marks_;
    const unsigned char* arena_;
    const bool unchecked_;
};

}  // namespace p2pkv
