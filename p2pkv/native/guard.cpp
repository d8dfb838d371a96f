#include "guard.hpp"

#include <csetjmp>
#include <csignal>
#include <cstring>

#include <algorithm>
#include <mutex>

#include "copy.hpp"

namespace p2pkv {
namespace {

// Half of a typical L2 cache, so that a chunk is still cached when it is hashed.
constexpr size_t kChunkBytes = 256 << 10;

// volatile: only the signal handler reads it, so the compiler would otherwise drop the stores.
thread_local sigjmp_buf* volatile armed = nullptr;
struct sigaction previous {};
std::mutex install_mutex;

void on_sigbus(int signal_number, siginfo_t* info, void* context) {
    if (armed != nullptr) siglongjmp(*armed, 1);
    // Chain to the previous handler only once: it may chain back (Python's faulthandler restores the handler it found).
    static volatile std::sig_atomic_t passed_on = 0;
    if (passed_on != 0) {
        std::signal(SIGBUS, SIG_DFL);
        return;
    }
    passed_on = 1;
    if ((previous.sa_flags & SA_SIGINFO) != 0 && previous.sa_sigaction != nullptr) {
        previous.sa_sigaction(signal_number, info, context);
    } else if (previous.sa_handler != SIG_DFL && previous.sa_handler != SIG_IGN) {
        previous.sa_handler(signal_number);
    } else {
        std::signal(SIGBUS, SIG_DFL);  // returning re-runs the faulting access, which then ends the process as usual
    }
}

// Python's faulthandler may replace this handler later, so check before every copy. That costs one cheap system call.
void ensure_handler() {
    struct sigaction now {};
    sigaction(SIGBUS, nullptr, &now);
    if ((now.sa_flags & SA_SIGINFO) != 0 && now.sa_sigaction == on_sigbus) return;
    std::lock_guard lock(install_mutex);
    struct sigaction handler {};
    handler.sa_sigaction = on_sigbus;
    handler.sa_flags = SA_SIGINFO | SA_NODEFER;  // NODEFER: leaving by siglongjmp must not leave SIGBUS blocked
    sigemptyset(&handler.sa_mask);
    sigaction(SIGBUS, &handler, &now);
    if (!((now.sa_flags & SA_SIGINFO) != 0 && now.sa_sigaction == on_sigbus)) previous = now;
}

// `body` must not create objects with destructors, because siglongjmp skips them.
bool run_guarded(void (*body)(void*), void* argument) {
    ensure_handler();
    sigjmp_buf here;
    sigjmp_buf* outer = armed;
    if (sigsetjmp(here, 0) != 0) {
        armed = outer;
        return false;
    }
    armed = &here;
    body(argument);
    armed = outer;
    return true;
}

struct Job {
    char* dst;
    const char* src;
    size_t length;
    CopyDeadline deadline;
    HashState* state;
    bool expired;
    bool bypass_cache = false;
};

bool expired(Job* job) {
    job->expired = job->deadline != CopyDeadline::max() && std::chrono::steady_clock::now() >= job->deadline;
    return job->expired;
}

void copy_body(void* argument) {
    auto* job = static_cast<Job*>(argument);
    const auto copy = job->bypass_cache ? copy_non_temporal : copy_bytes;
    for (size_t done = 0; done < job->length && !expired(job); done += kChunkBytes)
        copy(job->dst + done, job->src + done, std::min(kChunkBytes, job->length - done));
}

void copy_hash_body(void* argument) {
    auto* job = static_cast<Job*>(argument);
    const HashOps& ops = hash_ops();
    for (size_t done = 0; done < job->length && !expired(job); done += kChunkBytes) {
        const size_t n = std::min(kChunkBytes, job->length - done);
        copy_bytes(job->dst + done, job->src + done, n);
        ops.update(job->state, job->dst + done, n);
    }
}

void update_and_copy_body(void* argument) {
    auto* job = static_cast<Job*>(argument);
    if (!expired(job)) hash_ops().update_and_copy(job->state, job->dst, job->src, job->length);
}

void hash_body(void* argument) {
    auto* job = static_cast<Job*>(argument);
    hash_ops().update(job->state, job->src, job->length);
}

}  // namespace

bool guarded_copy(void* dst, const void* src, size_t length, CopyDeadline deadline) {
    return guarded_copy(dst, src, length, deadline, length >= kBypassCacheBytes);
}

bool guarded_copy(void* dst, const void* src, size_t length, CopyDeadline deadline, bool bypass_cache) {
    Job job{static_cast<char*>(dst), static_cast<const char*>(src), length, deadline, nullptr, false, bypass_cache};
    return run_guarded(copy_body, &job) && !job.expired;
}

bool guarded_copy_hash(void* dst, const void* src, size_t length, CopyDeadline deadline, Digest* digest) {
    HashState state;
    hash_ops().reset(&state);
    Job job{static_cast<char*>(dst), static_cast<const char*>(src), length, deadline, &state, false};
    if (!run_guarded(copy_hash_body, &job) || job.expired) return false;
    *digest = hash_ops().digest(&state);
    return true;
}

bool guarded_update_and_copy(HashState* state, void* dst, const void* src, size_t length, CopyDeadline deadline) {
    const HashState before = *state;
    Job job{static_cast<char*>(dst), static_cast<const char*>(src), length, deadline, state, false};
    if (run_guarded(update_and_copy_body, &job) && !job.expired) return true;
    *state = before;
    hash_ops().update(state, src, length);
    return false;
}

bool guarded_hash(const void* src, size_t length, Digest* digest) {
    HashState state;
    hash_ops().reset(&state);
    Job job{nullptr, static_cast<const char*>(src), length, CopyDeadline::max(), &state, false};
    if (!run_guarded(hash_body, &job)) return false;
    *digest = hash_ops().digest(&state);
    return true;
}

}  // namespace p2pkv
