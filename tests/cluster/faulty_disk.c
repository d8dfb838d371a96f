// Preloaded into an agent. The disk in DIR has a fault while a file DIR.OPERATION-FAULT exists, such as DIR.read-hangs.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { SLOW_US = 100000, POLL_US = 10000 };

static int has_fault(const char* directory, long call, const char* fault) {
    char path[PATH_MAX + 32];
    snprintf(path, sizeof path, "%s.%s-%s", directory, call == SYS_pread64 ? "read" : "write", fault);
    return access(path, F_OK) == 0;
}

static ssize_t transfer(long call, int fd, char* bytes, size_t size, off_t offset) {
    static pthread_mutex_t slow_device = PTHREAD_MUTEX_INITIALIZER;
    char link[32], directory[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    char* name = readlink(link, directory, PATH_MAX - 1) > 0 ? strrchr(directory, '/') : NULL;
    if (name == NULL || strcmp(name, "/blocks") != 0) return syscall(call, fd, bytes, size, offset);
    *name = 0;

    while (has_fault(directory, call, "hangs")) usleep(POLL_US);
    if (has_fault(directory, call, "fails")) {
        errno = EIO;
        return -1;
    }
    if (has_fault(directory, call, "slow")) {
        pthread_mutex_lock(&slow_device);
        usleep(SLOW_US);
        pthread_mutex_unlock(&slow_device);
    }
    const ssize_t count = syscall(call, fd, bytes, size, offset);
    if (count > 0 && has_fault(directory, call, "corrupts")) bytes[0] ^= 1;
    return count;
}

ssize_t pread(int fd, void* bytes, size_t size, off_t offset) { return transfer(SYS_pread64, fd, bytes, size, offset); }
ssize_t pwrite(int fd, const void* bytes, size_t size, off_t offset) { return transfer(SYS_pwrite64, fd, (char*)bytes, size, offset); }
ssize_t pread64(int fd, void* bytes, size_t size, off64_t offset) { return pread(fd, bytes, size, offset); }
ssize_t pwrite64(int fd, const void* bytes, size_t size, off64_t offset) { return pwrite(fd, bytes, size, offset); }
