// Python bindings of the reuse-aware eviction policy and the advisor's table. Callers use them through p2pkv/store/eviction.
#include <nanobind/nanobind.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <cstring>

#include "leaf_policy.hpp"
#include "packed.hpp"
#include "shadow.hpp"
#include "tracked_blocks.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv::packed;
using p2pkv::store::LeafPolicy;
using p2pkv::store::Observation;
using p2pkv::store::ShadowCaches;
using p2pkv::store::TrackedBlocks;

namespace {

using Chain = std::vector<LeafPolicy::Key>;
using UsageFields = std::tuple<uint32_t, uint32_t, uint32_t, uint32_t, double, double, bool>;

Chain to_chain(nb::handle keys) { return unpack<LeafPolicy::Key>(keys); }

LeafPolicy::Usage to_usage(const UsageFields& fields) {
    const auto& [blocks, uses, put, generation, gap_s, idle_s, ends_prompt] = fields;
    if (!(gap_s >= 0 && gap_s <= 1e9 && idle_s >= 0 && idle_s <= 1e9)) throw nb::value_error("a time is out of range");
    return {blocks, uses, put, generation, gap_s, idle_s, ends_prompt};
}

void adopt(LeafPolicy& policy, nb::handle keys, const std::vector<UsageFields>& parts, double now) {
    const Chain chain = to_chain(keys);
    std::vector<LeafPolicy::Usage> usage;
    uint64_t blocks = 0;
    for (const UsageFields& part : parts) blocks += usage.emplace_back(to_usage(part)).blocks;
    if (blocks != chain.size()) throw nb::value_error("the usage history does not cover the chain");
    policy.adopt(chain, usage, now);
}

std::vector<Observation> to_observations(const nb::bytes& packed) {
    std::vector<Observation> out(packed.size() / sizeof(Observation));
    if (!out.empty()) std::memcpy(out.data(), packed.data(), out.size() * sizeof(Observation));
    return out;
}

nb::bytes observations(LeafPolicy& policy) {
    const std::vector<Observation> all = policy.model().observations();
    return nb::bytes(all.data(), all.size() * sizeof(Observation));
}

nb::list next_victims(LeafPolicy& policy, size_t count, size_t most, double now) {
    nb::list out;
    for (const LeafPolicy::Branch& branch : policy.next_victims(count, most, now)) {
        std::vector<UsageFields> usage;
        for (const auto& [blocks, uses, put, generation, gap_s, idle_s, ends_prompt] : branch.usage)
            usage.emplace_back(blocks, uses, put, generation, gap_s, idle_s, ends_prompt);
        out.append(nb::make_tuple(pack(branch.chain), usage, branch.shared, branch.value, branch.adopted));
    }
    return out;
}

nb::object read_snapshot(LeafPolicy& policy, size_t bytes) {
    const std::optional<std::string> part = policy.read_snapshot(bytes);
    return part ? nb::object(to_bytes(*part)) : nb::none();
}

void restore(LeafPolicy& policy, const nb::bytes& saved, const nb::bytes& observed, double now) {
    policy.model().restore(to_observations(observed));
    policy.restore({saved.c_str(), saved.size()}, now);
}

nb::tuple hashes(const TrackedBlocks& tracked, nb::handle keys) {
    uint64_t space = 0;
    nb::list out;
    for (const std::string_view hash : tracked.hashes(to_chain(keys), &space)) out.append(to_bytes(hash));
    return nb::make_tuple(space, out);
}

}  // namespace

void bind_policy(nb::module_& m) {
    nb::class_<LeafPolicy>(m, "LeafPolicy")
        .def(nb::init<size_t>(), "known_max"_a)
        .def("use", [](LeafPolicy& policy, nb::handle chain, double now) { policy.use(to_chain(chain), now); }, "chain"_a, "now"_a)
        .def("protect", [](LeafPolicy& policy, nb::handle chain, double until, double now) {
                 return policy.protect(to_chain(chain), until, now);
             }, "chain"_a, "until"_a, "now"_a)
        .def("set_anchor", &LeafPolicy::set_anchor, "key"_a, "is_anchor"_a)
        .def("evict", [](LeafPolicy& policy, size_t count, double now) { return pack(policy.evict(count, now)); }, "count"_a, "now"_a)
        .def("follow_lru", &LeafPolicy::follow_lru, "follow"_a)
        .def("cached_prefix", [](const LeafPolicy& policy, nb::handle chain) { return policy.cached_prefix(to_chain(chain)); }, "chain"_a)
        .def("shared_prefix", [](LeafPolicy& policy, nb::handle chain) { return policy.shared_prefix(to_chain(chain)); }, "chain"_a)
        .def("price", &LeafPolicy::price, "count"_a, "now"_a, "skipped"_a = 0)
        .def("watch_queue", [](LeafPolicy& policy, const TrackedBlocks& tracked) {
                 policy.watch_queue([&tracked](uint64_t key) { return tracked.is_queued(key); });
             }, "tracked"_a, nb::keep_alive<1, 2>())
        .def("next_victims", &next_victims, "count"_a, "most"_a, "now"_a)
        .def("value", [](const LeafPolicy& policy, const UsageFields& usage) { return policy.value(to_usage(usage)); }, "usage"_a)
        .def("observations", &observations)
        .def("adopt", &adopt, "chain"_a, "usage"_a, "now"_a)
        .def("grow", [](LeafPolicy& policy, uint64_t last, nb::handle keys, const UsageFields& usage, double now) {
                 return policy.grow(last, to_chain(keys), to_usage(usage), now);
             }, "last"_a, "keys"_a, "usage"_a, "now"_a)
        .def("release", [](LeafPolicy& policy, nb::handle chain, size_t first, double now) { policy.release(to_chain(chain), first, now); },
             "chain"_a, "first"_a, "now"_a)
        .def("begin_snapshot", &LeafPolicy::begin_snapshot)
        .def("read_snapshot", &read_snapshot, "size"_a)
        .def("restore", &restore, "snapshot"_a, "observations"_a, "now"_a)
        .def("reconcile", [](LeafPolicy& policy, nb::handle stored, double now) { return pack(policy.reconcile(to_chain(stored), now)); },
             "stored"_a, "now"_a)
        .def_prop_ro("cached", &LeafPolicy::cached)
        .def_prop_ro("known", &LeafPolicy::known);
    nb::class_<ShadowCaches>(m, "ShadowCaches")
        .def(nb::init<size_t, size_t>(), "capacity"_a, "known_max"_a)
        .def("use", [](ShadowCaches& caches, nb::handle chain, double now) { caches.use(to_chain(chain), now); }, "chain"_a, "now"_a)
        .def("shrink", &ShadowCaches::shrink, "cached"_a, "now"_a)
        .def_prop_ro("lead", &ShadowCaches::lead);
    nb::class_<TrackedBlocks>(m, "TrackedBlocks")
        .def(nb::init<p2pkv::store::Store&>(), "store"_a, nb::keep_alive<1, 2>())
        .def(
            "track",
            [](TrackedBlocks& self, uint64_t space, nb::handle hashes, nb::handle keys, double until) {
                return self.track(space, Keys(hashes).views(), to_chain(keys), until);
            },
            "namespace"_a, "hashes"_a, "keys"_a, "until"_a)
        .def("recall", [](TrackedBlocks& self, nb::handle keys) { self.recall(to_chain(keys)); }, "keys"_a)
        .def("set_knows_protection", &TrackedBlocks::set_knows_protection, "knows"_a)
        .def("forget", [](TrackedBlocks& self, nb::handle keys) { self.forget(to_chain(keys)); }, "keys"_a)
        .def("forget_retired", &TrackedBlocks::forget_retired, "policy"_a, "most"_a, "now"_a)
        .def("on_stored", [](TrackedBlocks& self, nb::handle keys) { self.on_stored(to_chain(keys)); }, "keys"_a)
        .def("expire", &TrackedBlocks::expire, "now"_a)
        .def("queue_untracked", &TrackedBlocks::queue_untracked, "namespace"_a, "count"_a, "colder_than"_a = nb::none())
        .def("queue_victims", [](TrackedBlocks& self, nb::handle keys, double now) { return self.queue_victims(to_chain(keys), now); },
             "keys"_a, "now"_a)
        .def("keeps", [](const TrackedBlocks& self, nb::handle keys) { return pack(self.keeps(to_chain(keys))); }, "keys"_a)
        .def("is_kept", [](const TrackedBlocks& self, uint64_t key) { return self.keeps({&key, 1})[0] != 0; }, "key"_a)
        .def("is_rejected", &TrackedBlocks::is_rejected, "key"_a)
        .def("hashes", &hashes, "keys"_a)
        .def("begin_restore", &TrackedBlocks::begin_restore, "policy"_a, "namespaces"_a, "now"_a)
        .def("restore", &TrackedBlocks::restore, "count"_a)
        .def_prop_ro("kept", &TrackedBlocks::kept)
        .def_prop_ro("expected", &TrackedBlocks::expected)
        .def_prop_ro("rejected", &TrackedBlocks::rejected)
        .def_prop_ro("latest_awaited", &TrackedBlocks::latest_awaited);
}
