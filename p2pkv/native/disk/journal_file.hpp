// The open file of a disk's journal. p2pkv/store/journal.py creates and compacts the files. Thread-safe.
#pragma once
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <cstdint>
#include <mutex>
#include <string_view>

namespace p2pkv::disk {

class JournalFile {
  public:
    // Continue in an empty file, or in none if `fd` is -1. The caller may then close the previous one.
    void switch_to(int fd) {
        const std::lock_guard lock(mutex_);
        fd_ = fd;
        bytes_ = 0;
    }

    // Append all of the records or none. Returns 0 or an errno.
    int append(std::string_view records) {
        const std::lock_guard lock(mutex_);
        const ssize_t written = TEMP_FAILURE_RETRY(write(fd_, records.data(), records.size()));
        if (written < 0) return errno;
        if (static_cast<size_t>(written) != records.size())  // a partial record would misalign all later ones
            return ftruncate(fd_, static_cast<off_t>(bytes_)) == 0 ? ENOSPC : errno;
        bytes_ += records.size();
        return 0;
    }

    uint64_t bytes() const { return bytes_; }

  private:
    std::mutex mutex_;
    int fd_ = -1;
    std::atomic<uint64_t> bytes_{0};
};

}  // namespace p2pkv::disk
