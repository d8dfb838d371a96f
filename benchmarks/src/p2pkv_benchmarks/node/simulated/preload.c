// Preloaded into the processes of `p2pkv bench node`, to slow their clock and to simulate drives. See preload.py.
#undef _FORTIFY_SOURCE  // it would define some of these functions inline
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/select.h>
#include <sys/stat.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

// The C library's own version of a function.
#define REAL(name)                                      \
    ({                                                  \
        static __typeof__(name)* _Atomic function;      \
        if (!function) function = dlsym(RTLD_NEXT, #name); \
        function;                                       \
    })

// --- the clock

#define NS_PER_S 1000000000
#define UNIX_TIME_MIN_S 1000000000  // no host has been up for this long
#define FOREVER_NS (86400LL * NS_PER_S)  // longer waits are not stretched, because they could overflow

// From `since_ns` on, the monotonic clock runs `factor` times slower. The factor is 0 until then.
struct Slowdown {
    _Atomic int64_t since_ns;
    _Atomic int64_t factor;
};
static struct Slowdown not_mapped_yet;
static struct Slowdown* slowdown = &not_mapped_yet;

__attribute__((constructor)) static void map_slowdown(void) {
    const char* path = getenv("BENCH_NODE_CLOCK");
    const int fd = path ? open(path, O_RDWR) : -1;
    void* shared = mmap(NULL, sizeof *slowdown, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED) {
        perror("cannot map the benchmark's clock");
        _exit(1);
    }
    close(fd);
    slowdown = shared;
}

static int64_t to_ns(const struct timespec* time) {
    return time->tv_sec >= INT64_MAX / NS_PER_S ? INT64_MAX : time->tv_sec * NS_PER_S + time->tv_nsec;
}

static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / NS_PER_S, ns % NS_PER_S}; }

static int64_t now_ns(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return to_ns(&now);
}

void slow_down(int factor) {
    slowdown->since_ns = now_ns(CLOCK_MONOTONIC);
    slowdown->factor = factor;
}

static int64_t stretch_ns(int64_t ns) {
    const int64_t factor = slowdown->factor;
    return factor && ns > 0 && ns < FOREVER_NS ? ns * factor : ns;
}

static int stretch_ms(int ms) {
    const int64_t stretched = stretch_ns(ms * 1000000LL) / 1000000;
    return stretched < INT_MAX ? stretched : INT_MAX;
}

static struct timespec real_duration(const struct timespec* duration) { return from_ns(stretch_ns(to_ns(duration))); }

// The wall clock keeps its speed, so only the time that is left until one of its deadlines is stretched.
static struct timespec real_deadline(clockid_t clock, const struct timespec* deadline) {
    if (!slowdown->factor) return *deadline;
    const int64_t origin_ns = clock == CLOCK_MONOTONIC ? slowdown->since_ns : now_ns(clock);
    return from_ns(origin_ns + stretch_ns(to_ns(deadline) - origin_ns));
}

// A condition variable or a timer does not reveal its clock, but its deadline does.
static clockid_t clock_of(const struct timespec* deadline) {
    return deadline->tv_sec >= UNIX_TIME_MIN_S ? CLOCK_REALTIME : CLOCK_MONOTONIC;
}

int clock_gettime(clockid_t clock, struct timespec* time) {
    const bool is_monotonic = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE;
    const int64_t factor = slowdown->factor;
    if (!is_monotonic || !factor) return REAL(clock_gettime)(clock, time);
    REAL(clock_gettime)(CLOCK_MONOTONIC, time);
    *time = from_ns(slowdown->since_ns + (to_ns(time) - slowdown->since_ns) / factor);
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec* time, struct timespec* left) {
    const struct timespec real = flags & TIMER_ABSTIME ? real_deadline(clock, time) : real_duration(time);
    return REAL(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t* semaphore, clockid_t clock, const struct timespec* deadline) {
    const struct timespec real = real_deadline(clock, deadline);
    return REAL(sem_clockwait)(semaphore, clock, &real);
}

int sem_timedwait(sem_t* semaphore, const struct timespec* deadline) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t clock,
                           const struct timespec* deadline) {
    const struct timespec real = real_deadline(clock, deadline);
    return REAL(pthread_cond_clockwait)(condition, mutex, clock, &real);
}

int pthread_cond_timedwait(pthread_cond_t* condition, pthread_mutex_t* mutex, const struct timespec* deadline) {
    return pthread_cond_clockwait(condition, mutex, clock_of(deadline), deadline);
}

int poll(struct pollfd* fds, nfds_t count, int timeout_ms) { return REAL(poll)(fds, count, stretch_ms(timeout_ms)); }

int epoll_wait(int epoll, struct epoll_event* events, int count, int timeout_ms) {
    return epoll_pwait(epoll, events, count, timeout_ms, NULL);
}

int epoll_pwait(int epoll, struct epoll_event* events, int count, int timeout_ms, const sigset_t* signals) {
    return REAL(epoll_pwait)(epoll, events, count, stretch_ms(timeout_ms), signals);
}

int select(int count, fd_set* readable, fd_set* writable, fd_set* failed, struct timeval* timeout) {
    if (!timeout) return pselect(count, readable, writable, failed, NULL, NULL);
    const struct timespec real = real_duration(&(struct timespec){timeout->tv_sec, timeout->tv_usec * 1000});
    return pselect(count, readable, writable, failed, &real, NULL);
}

int timerfd_settime(int fd, int flags, const struct itimerspec* timer, struct itimerspec* previous) {
    const struct timespec* first = &timer->it_value;
    const struct itimerspec real = {
        .it_interval = real_duration(&timer->it_interval),
        .it_value = flags & TFD_TIMER_ABSTIME ? real_deadline(clock_of(first), first) : real_duration(first),
    };
    return REAL(timerfd_settime)(fd, flags, &real, previous);
}

// --- drives: each block file of the disk tier is one drive, which serves reads and writes in order

#define DRIVES_MAX 64
#define DRIVE_LATENCY_NS 100000

static struct {
    ino_t inode;
    int64_t free_at_ns;
} drives[DRIVES_MAX];
static pthread_mutex_t drives_mutex = PTHREAD_MUTEX_INITIALIZER;
static const char* block_file_name;
static double read_bytes_per_s;
static double write_bytes_per_s;

void simulate_drives(const char* file_name, double read_rate, double write_rate) {
    read_bytes_per_s = read_rate;
    write_bytes_per_s = write_rate;
    block_file_name = strdup(file_name);
}

static bool is_drive(int fd) {
    if (!block_file_name) return false;
    char link[32];
    char path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strcmp(basename(path), block_file_name) == 0;
}

static ssize_t transfer(int fd, size_t size, double bytes_per_s) {
    struct stat file;
    if (fstat(fd, &file) != 0) return -1;
    pthread_mutex_lock(&drives_mutex);
    int drive = 0;
    while (drive < DRIVES_MAX - 1 && drives[drive].inode && drives[drive].inode != file.st_ino) ++drive;
    int64_t start_ns = now_ns(CLOCK_MONOTONIC) + DRIVE_LATENCY_NS;
    if (start_ns < drives[drive].free_at_ns) start_ns = drives[drive].free_at_ns;
    const int64_t end_ns = start_ns + (int64_t)(size / bytes_per_s * NS_PER_S);
    drives[drive].inode = file.st_ino;
    drives[drive].free_at_ns = end_ns;
    pthread_mutex_unlock(&drives_mutex);
    const struct timespec end = from_ns(end_ns);
    while (now_ns(CLOCK_MONOTONIC) < end_ns) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
    return size;
}

ssize_t pread(int fd, void* buffer, size_t size, off_t offset) {
    return is_drive(fd) ? transfer(fd, size, read_bytes_per_s) : REAL(pread)(fd, buffer, size, offset);
}

ssize_t pwrite(int fd, const void* buffer, size_t size, off_t offset) {
    return is_drive(fd) ? transfer(fd, size, write_bytes_per_s) : REAL(pwrite)(fd, buffer, size, offset);
}

// The names that programs with _FILE_OFFSET_BITS=64 call.
ssize_t pread64(int fd, void* buffer, size_t size, off64_t offset) { return pread(fd, buffer, size, offset); }
ssize_t pwrite64(int fd, const void* buffer, size_t size, off64_t offset) { return pwrite(fd, buffer, size, offset); }

int fallocate(int fd, int mode, off_t offset, off_t size) {
    return is_drive(fd) ? 0 : REAL(fallocate)(fd, mode, offset, size);
}
