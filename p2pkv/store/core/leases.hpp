// The lease table. A lease keeps blocks in their slots until it is released or expires. The table never accesses a block:
// the caller that ends a lease receives its blocks and unpins them.
//
// 1. A lease is valid while now < expires_at. The owner counts from its reply, and the reader from before its request, so
//    the reader never relies on a lease that the owner has ended.
// 2. Every lease ends exactly once, through `end`.
// 3. Total leases, leases per holder and bytes per holder are bounded; `room` returns what a holder may still pin.
#pragma once
#include <cstdint>
#include <string>
#include <unordered_map>
#include <vector>

#include "store_types.hpp"

namespace p2pkv::store {

// One entry per pin. Leases may share a set, whose blocks stay pinned until the last of them ends.
using PinSet = std::shared_ptr<const Blocks>;

struct Lease {
    uint64_t id;
    uint64_t holder;
    PinSet blocks;
    uint64_t length;  // total bytes of `blocks`
    double expires_at;
    size_t due = 0;  // position in the expiry heap
};

class LeaseTable {
  public:
    explicit LeaseTable(const LeaseLimits& limits) : limits_(limits) {}

    size_t size() const { return leases_.size(); }
    bool has(uint64_t id) const { return leases_.count(id) != 0; }

    // How many bytes this holder may pin with one more lease; 0 when it may have no further lease.
    uint64_t room(uint64_t holder) const;

    // Each holder, with the bytes under its leases.
    std::vector<std::pair<uint64_t, uint64_t>> bytes_by_holder() const {
        std::vector<std::pair<uint64_t, uint64_t>> out;
        for (const auto& [id, holder] : holders_) out.emplace_back(id, holder.length);
        return out;
    }

    // Add a lease on blocks that the caller has pinned. It must fit within `room`, and `id` must be unused.
    const Lease& grant(uint64_t id, uint64_t holder, PinSet blocks, uint64_t length, double ttl_s, double now);

    // Return the lease with this id, or null.
    const Lease* find(uint64_t id) const;
    // Return the earliest lease that has expired by `now`, or null.
    const Lease* expired(double now) const;
    // Remove a lease and return its blocks.
    PinSet end(const Lease& lease);

    template <class Visit>
    void each(Visit&& visit) const {
        for (const auto& [id, lease] : leases_) visit(lease);
    }
    // Describe an inconsistency in the table, or return an empty string. For tests.
    std::string problem() const;

  private:
    struct Holder {  // exists only while it has a lease
        uint64_t leases = 0;
        uint64_t length = 0;
        bool operator==(const Holder&) const = default;
    };
    static bool sooner(const Lease& a, const Lease& b) {
        return a.expires_at != b.expires_at ? a.expires_at < b.expires_at : a.id < b.id;
    }
    void place(size_t at, Lease* lease);
    void sift_up(size_t at, Lease* lease);
    void sift_down(size_t at, Lease* lease);

    const LeaseLimits limits_;
    std::unordered_map<uint64_t, Lease> leases_;
    std::unordered_map<uint64_t, Holder> holders_;
    // An indexed min-heap by expiry. A released lease is removed immediately, so the heap never holds stale entries.
    std::vector<Lease*> due_;
};

}  // namespace p2pkv::store
