// A block that is being brought: where its bytes land, and what makes it count.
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

struct Landing {
    store::Block* block;         // reserved, and kept alive by the caller; whoever proves it commits or aborts it
    unsigned char* slot;         // its bytes in the arena
    unsigned char* place;        // where else they are wanted, in an engine's region; null: nowhere
    CopyDeadline place_until{};  // nothing is written to `place` after that
    bool placed = true;          // all that has come
};

// Proves one block after the other: each piece is hashed, and copied to its place, while it is hot in the cache.
class Proof {
  public:
    Proof() { hash_ops().reset(&hash_); }

    // The next `length` bytes of the block are in its slot.
    void take(Landing& landing, size_t length) {
        unsigned char* const at = landing.slot + got_;
        hash_ops().update(&hash_, at, length);
        if (landing.place != nullptr && landing.placed)
            landing.placed = guarded_copy(landing.place + got_, at, length, landing.place_until, true);
        got_ += length;
    }
    size_t got() const { return got_; }

    // All of them are: the block is committed if they are what its owner took the digest of, and given up if not. The
    // next one may follow.
    unsigned char finish(store::Store& store, const Landing& landing, const Digest& expected) {
        const Digest digest = hash_ops().digest(&hash_);
        hash_ops().reset(&hash_);
        got_ = 0;
        if (digest != expected) {
            store.abort(*landing.block);
            return kRejected;
        }
        const double now = std::chrono::duration<double>(CopyDeadline::clock::now().time_since_epoch()).count();
        return store.commit(*landing.block, digest, now) == store::Ended::done ? kOk : kMiss;  // its namespace may have been dropped meanwhile
    }

  private:
    HashState hash_;
    size_t got_ = 0;
};

}  // namespace p2pkv
