#include "mapping.hpp"

#include <linux/mempolicy.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <system_error>

namespace p2pkv {
namespace {

// linux/mman.h, for older headers
constexpr int kPopulateWrite = 23;  // since Linux 5.14
constexpr int kCollapse = 25;       // since Linux 6.1
constexpr size_t kPageBytes = 4096;

int advise(uintptr_t address, size_t length, int advice) {
    while (madvise(reinterpret_cast<void*>(address), length, advice) != 0)
        if (errno != EINTR) return errno;
    return 0;
}

uintptr_t align_up(uintptr_t address) { return (address + kHugePageBytes - 1) / kHugePageBytes * kHugePageBytes; }

// Returns the small page to populate before a huge page is collapsed, which also decides the huge page's NUMA node.
// Interleaving takes the node from the small page's number, so all first pages would be on one node. The numbers of
// these pages increase by one instead, modulo any usual number of nodes.
uintptr_t seed_page(uintptr_t huge_page) {
    constexpr uintptr_t kPeriod = 240;  // a multiple of 2 to 6, 8, 12 and 16
    const auto page_bytes = static_cast<uintptr_t>(getpagesize());
    const uintptr_t ahead = (huge_page / kHugePageBytes + kPeriod - huge_page / page_bytes % kPeriod) % kPeriod;
    return huge_page + ahead * page_bytes % kHugePageBytes;
}

}  // namespace

Mapping::Mapping(int fd, size_t length, bool writable) : length_(length), writable_(writable) {
    const auto fail = [] { throw std::system_error(errno, std::generic_category()); };
    const size_t reserved_bytes = length + kHugePageBytes;
    void* reserved = mmap(nullptr, reserved_bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (reserved == MAP_FAILED) fail();
    const auto begin = reinterpret_cast<uintptr_t>(reserved), at = align_up(begin);
    const int access = writable ? PROT_READ | PROT_WRITE : PROT_READ;
    data_ = mmap(reinterpret_cast<void*>(at), length, access, MAP_SHARED | MAP_FIXED, fd, 0);
    if (data_ == MAP_FAILED) {
        const int error = errno;
        munmap(reserved, reserved_bytes);
        errno = error;
        fail();
    }
    if (at > begin) munmap(reserved, at - begin);
    const uintptr_t end = (at + length + kPageBytes - 1) / kPageBytes * kPageBytes;
    if (begin + reserved_bytes > end) munmap(reinterpret_cast<void*>(end), begin + reserved_bytes - end);
    // Otherwise a forked child would keep the arena's memory allocated after the agent exits.
    advise(at, length, MADV_DONTFORK);
    // The arena has every tenant's KV, and may be terabytes in size.
    advise(at, length, MADV_DONTDUMP);
}

Mapping::~Mapping() { munmap(data_, length_); }

int populate(uintptr_t address, size_t length) { return advise(address, length, kPopulateWrite); }

int interleave(uintptr_t address, size_t length, const std::vector<uint16_t>& nodes) {
    constexpr size_t kNodesMax = 1024;
    uint64_t mask[kNodesMax / 64] = {};
    for (const size_t node : nodes) {
        if (node >= kNodesMax) return EINVAL;
        mask[node / 64] |= uint64_t{1} << node % 64;
    }
    return syscall(SYS_mbind, address, length, long{MPOL_INTERLEAVE}, mask, kNodesMax + 1, 0L) == 0 ? 0 : errno;
}

size_t collapse(uintptr_t address, size_t length) {
    size_t done = 0;
    for (uintptr_t at = align_up(address); at + kHugePageBytes <= address + length; at += kHugePageBytes) {
        // MADV_COLLAPSE needs at least one populated page in the range.
        if (populate(seed_page(at), kPageBytes) != 0) break;
        if (advise(at, kHugePageBytes, kCollapse) == 0) done += kHugePageBytes;
    }
    return done;
}

}  // namespace p2pkv
