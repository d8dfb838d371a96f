// Memory copies that survive SIGBUS and stop at a deadline.
//
// An engine's region is a file that the engine can truncate at any time. Accessing a mapped page beyond its end raises
// SIGBUS, which would kill the agent. guarded_copy() turns that into a return value.
//
// The deadline is checked before each chunk. An agent that resumes after SIGSTOP must not keep writing into memory that
// the engine has since reused.
#pragma once
#include <chrono>
#include <cstddef>

#include "hash.hpp"

namespace p2pkv {

constexpr size_t kBypassCacheBytes = 512 << 10;  // larger copies do not fit in a core's cache, so they bypass it

using CopyDeadline = std::chrono::steady_clock::time_point;

// Copy `length` bytes. Returns false, possibly after a partial copy, on SIGBUS or if the deadline passes.
bool guarded_copy(void* dst, const void* src, size_t length, CopyDeadline deadline);

// `bypass_cache` selects non-temporal stores (copy.hpp). The overload above decides that from the length.
bool guarded_copy(void* dst, const void* src, size_t length, CopyDeadline deadline, bool bypass_cache);

// Copy and checksum in one pass, hashing each chunk while it is cached. The digest covers the bytes written to `dst`, so
// it matches the copy even if the source changes concurrently.
bool guarded_copy_hash(void* dst, const void* src, size_t length, CopyDeadline deadline, Digest* digest);

// Add one chunk of `src`, which must be readable, to a checksum, and copy it in the same pass. Returns whether the copy
// is complete. The checksum covers the whole chunk in either case.
bool guarded_update_and_copy(HashState* state, void* dst, const void* src, size_t length, CopyDeadline deadline);

bool guarded_hash(const void* src, size_t length, Digest* digest);

}  // namespace p2pkv
