// The destination of a block being received, and its checksum verification.
#pragma once
#include <chrono>

#include "guard.hpp"
#include "hash.hpp"
#include "store.hpp"

namespace p2pkv {

// Status bytes per block, as in p2pkv.types.Status.
constexpr unsigned char kOk = 0;
constexpr unsigned char kMiss = 1;
constexpr unsigned char kRejected = 2;
constexpr unsigned char kBusy = 5;

struct Destination {
    store::Block* block;         // reserved, and kept alive by the caller; verification commits or aborts it
    unsigned char* slot;         // the block's address in the arena
    unsigned char* place;        // an optional second destination in an engine's region, or null
    CopyDeadline copy_deadline{};  // the deadline for writes to `place`
    bool placed = true;          // whether every copy to `place` has succeeded so far
};

// Verifies blocks one at a time. One pass over each chunk hashes it and copies it to the engine.
class BlockVerifier {
  public:
    BlockVerifier() { hash_ops().reset(&hash_); }

    // Process the next `length` bytes of the block, which have arrived in its slot.
    void take(Destination& destination, size_t length) {
        unsigned char* const at = destination.slot + got_;
        if (destination.place != nullptr && destination.placed) {
            destination.placed = guarded_update_and_copy(&hash_, destination.place + got_, at, length, destination.copy_deadline);
        } else {
            hash_ops().update(&hash_, at, length);
        }
        got_ += length;
    }
    size_t got() const { return got_; }

    // Commit the complete block if its checksum matches `expected`, or else abort it. Returns the block's status, and
    // resets the verifier for the next block.
    unsigned char finish(store::Store& store, const Destination& destination, const Digest& expected) {
        const Digest digest = hash_ops().digest(&hash_);
        hash_ops().reset(&hash_);
        got_ = 0;
        if (digest != expected) {
            store.abort(*destination.block);
            return kRejected;
        }
        const double now = std::chrono::duration<double>(CopyDeadline::clock::now().time_since_epoch()).count();
        return store.commit(*destination.block, digest, now) == store::Ended::done ? kOk : kMiss;  // its namespace may have been dropped meanwhile
    }

  private:
    HashState hash_;
    size_t got_ = 0;
};

}  // namespace p2pkv
