// Preloaded into the processes of a paced node, to give their KV files the speed of one drive. See ssd.py.
#undef _FORTIFY_SOURCE  // it would define some of these functions inline
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// The C library's own version of a function.
#define REAL(name)                                         \
    ({                                                     \
        static __typeof__(name)* _Atomic function;         \
        if (!function) function = dlsym(RTLD_NEXT, #name); \
        function;                                          \
    })

#define NS_PER_S 1000000000LL
// No block is smaller, so most calls on sockets and pipes need no look at their descriptor.
#define BLOCK_BYTES_MIN 4096
// A caller may be this far ahead of the drive. Otherwise each late wake-up on a busy machine would leave the drive
// idle, which would slow only the caches that transfer one block at a time.
#define LEAD_NS 8000000

static _Atomic int64_t free_at_ns;

// Engines are forked after this library was loaded, so the variables are read at each call.
static bool is_kv_file(int fd) {
    const char* pattern = getenv("BENCH_SSD_FILES");
    if (!pattern) return false;
    char link[32];
    char path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && fnmatch(pattern, path, 0) == 0;
}

// Queues a transfer behind all earlier reads and writes, waits for it, and returns its size.
static ssize_t pace(int fd, ssize_t size, const char* rate_variable) {
    if (size < BLOCK_BYTES_MIN || !is_kv_file(fd)) return size;
    const int64_t duration_ns = size * NS_PER_S / atoll(getenv(rate_variable));
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    const int64_t now_ns = now.tv_sec * NS_PER_S + now.tv_nsec;
    int64_t previous_ns = free_at_ns;
    int64_t end_ns;
    do {
        end_ns = (previous_ns > now_ns ? previous_ns : now_ns) + duration_ns;
    } while (!atomic_compare_exchange_weak(&free_at_ns, &previous_ns, end_ns));
    if (end_ns - now_ns <= LEAD_NS) return size;
    const int64_t wake_ns = end_ns - LEAD_NS / 2;
    const struct timespec wake = {wake_ns / NS_PER_S, wake_ns % NS_PER_S};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &wake, NULL) == EINTR) continue;
    return size;
}

#define READ(name, ...) pace(fd, REAL(name)(fd, __VA_ARGS__), "BENCH_SSD_READ_BYTES_PER_S")
#define WRITE(name, ...) pace(fd, REAL(name)(fd, __VA_ARGS__), "BENCH_SSD_WRITE_BYTES_PER_S")

ssize_t read(int fd, void* buffer, size_t size) { return READ(read, buffer, size); }
ssize_t readv(int fd, const struct iovec* parts, int count) { return READ(readv, parts, count); }
ssize_t pread(int fd, void* buffer, size_t size, off_t at) { return READ(pread, buffer, size, at); }
ssize_t pread64(int fd, void* buffer, size_t size, off64_t at) { return READ(pread64, buffer, size, at); }
ssize_t preadv(int fd, const struct iovec* parts, int count, off_t at) { return READ(preadv, parts, count, at); }

ssize_t write(int fd, const void* buffer, size_t size) { return WRITE(write, buffer, size); }
ssize_t writev(int fd, const struct iovec* parts, int count) { return WRITE(writev, parts, count); }
ssize_t pwrite(int fd, const void* buffer, size_t size, off_t at) { return WRITE(pwrite, buffer, size, at); }
ssize_t pwrite64(int fd, const void* buffer, size_t size, off64_t at) { return WRITE(pwrite64, buffer, size, at); }
ssize_t pwritev(int fd, const struct iovec* parts, int count, off_t at) { return WRITE(pwritev, parts, count, at); }

// The files are in memory, of which they should take only as much as is written.
int fallocate(int fd, int mode, off_t at, off_t size) {
    return is_kv_file(fd) ? 0 : REAL(fallocate)(fd, mode, at, size);
}
