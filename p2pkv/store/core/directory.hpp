// The agent's (writing) side of the block directory; see directory_layout.hpp. Callers must hold the store's mutex.
#pragma once
#include <cstdint>
#include <functional>
#include <string_view>
#include <vector>

#include "directory_layout.hpp"
#include "store_types.hpp"

namespace p2pkv::store {

class Directory {
  public:
    static constexpr uint32_t kNoEntry = ~uint32_t{0};

    // Size and map two files, which are empty or an earlier run's. The caller keeps ownership of the descriptors.
    // Throws std::system_error.
    Directory(int table_fd, int marks_fd, uint64_t arena_bytes, uint64_t entries, uint64_t seed);
    ~Directory();
    Directory(const Directory&) = delete;
    Directory& operator=(const Directory&) = delete;

    // Invalidate the first `count` entries, which an earlier run may have used, so that reads in flight fail. Calls
    // `on_marked` with the namespace and key of each block that has a mark. Call this before any slot is reused.
    void invalidate_inherited(uint64_t count, const std::function<void(uint64_t, std::string_view)>& on_marked);

    // Publish a block and return its entry. Returns kNoEntry if the directory is full; engines then ask the agent.
    uint32_t add(uint64_t space, std::string_view key, uint64_t offset, uint32_t length, const Digest& checksum);
    // Invalidate an entry before its slot is reused. After this returns, no engine's read of the entry succeeds.
    void remove(uint32_t entry, uint64_t space, std::string_view key);
    // Prefetch what `add` or `remove` accesses. `entry` may be kNoEntry.
    void prefetch(uint32_t entry, uint64_t space, std::string_view key) const;
    // Return and clear the mark that says that an engine has read the block.
    bool take_mark(uint32_t entry);
    void set_mark(uint32_t entry) { mark(entry).store(1, std::memory_order_relaxed); }

    uint64_t blocks_read() const { return counts().blocks.load(std::memory_order_relaxed); }
    uint64_t bytes_read() const { return counts().bytes.load(std::memory_order_relaxed); }

  private:
    directory::Bucket& bucket(uint64_t hash) const;
    directory::Entry& entry(uint32_t number) const;
    std::atomic<unsigned char>& mark(uint32_t number) const;
    directory::Counts& counts() const { return *reinterpret_cast<directory::Counts*>(marks_); }
    directory::Way* free_way(directory::Bucket& bucket, size_t* taken) const;

    const uint64_t buckets_, entries_, seed_;
    char* table_ = nullptr;
    char* marks_ = nullptr;
    std::vector<uint32_t> free_;  // entries available for reuse
    uint32_t fresh_ = 0;          // the first never-used entry; dense allocation keeps the number of touched pages low
};

}  // namespace p2pkv::store
