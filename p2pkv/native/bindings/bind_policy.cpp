// Python bindings of the reuse-aware eviction policy. Callers use it through p2pkv/store/eviction/reuse.py.
#include <nanobind/nanobind.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <cstring>

#include "leaf_policy.hpp"
#include "shadow.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using p2pkv::store::LeafPolicy;
using p2pkv::store::Observation;
using p2pkv::store::ShadowCaches;

namespace {

using Chain = std::vector<LeafPolicy::Key>;
using UsageFields = std::tuple<uint32_t, uint32_t, uint32_t, uint32_t, double, double, bool>;

LeafPolicy::Usage to_usage(const UsageFields& fields) {
    const auto& [blocks, uses, put, generation, gap_s, idle_s, ends_prompt] = fields;
    if (!(gap_s >= 0 && gap_s <= 1e9 && idle_s >= 0 && idle_s <= 1e9)) throw nb::value_error("a time is out of range");
    return {blocks, uses, put, generation, gap_s, idle_s, ends_prompt};
}

void adopt(LeafPolicy& policy, const Chain& chain, const std::vector<UsageFields>& parts, double now) {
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

nb::list next_victims(LeafPolicy& policy, size_t count, double value_min, size_t most, double now) {
    nb::list out;
    for (const LeafPolicy::Branch& branch : policy.next_victims(count, value_min, most, now)) {
        std::vector<UsageFields> usage;
        for (const auto& [blocks, uses, put, generation, gap_s, idle_s, ends_prompt] : branch.usage)
            usage.emplace_back(blocks, uses, put, generation, gap_s, idle_s, ends_prompt);
        out.append(nb::make_tuple(branch.chain, usage, branch.shared, branch.value));
    }
    return out;
}

nb::bytes snapshot(const LeafPolicy& policy) {
    const std::string saved = policy.snapshot();
    return nb::bytes(saved.data(), saved.size());
}

void restore(LeafPolicy& policy, const nb::bytes& saved, const nb::bytes& observed, double now) {
    policy.model().restore(to_observations(observed));
    policy.restore({saved.c_str(), saved.size()}, now);
}

nb::bytes reconcile(LeafPolicy& policy, const nb::bytes& packed, double now) {
    Chain stored(packed.size() / sizeof(LeafPolicy::Key));
    if (!stored.empty()) std::memcpy(stored.data(), packed.data(), stored.size() * sizeof(LeafPolicy::Key));
    const std::vector<uint8_t> cached = policy.reconcile(stored, now);
    return nb::bytes(cached.data(), cached.size());
}

}  // namespace

void bind_policy(nb::module_& m) {
    nb::class_<LeafPolicy>(m, "LeafPolicy")
        .def(nb::init<size_t>(), "known_max"_a)
        .def("use", &LeafPolicy::use, "chain"_a, "now"_a)
        .def("evict", &LeafPolicy::evict, "count"_a, "now"_a)
        .def("follow_lru", &LeafPolicy::follow_lru, "follow"_a)
        .def("cached_prefix", &LeafPolicy::cached_prefix, "chain"_a)
        .def("price", &LeafPolicy::price, "count"_a, "now"_a)
        .def("next_victims", &next_victims, "count"_a, "value_min"_a, "most"_a, "now"_a)
        .def("value", [](const LeafPolicy& policy, const UsageFields& usage) { return policy.value(to_usage(usage)); }, "usage"_a)
        .def("observations", &observations)
        .def("learn_from", [](LeafPolicy& policy, const nb::bytes& others) { policy.model().learn_from(to_observations(others)); }, "others"_a)
        .def("adopt", &adopt, "chain"_a, "usage"_a, "now"_a)
        .def("release", &LeafPolicy::release, "chain"_a, "first"_a, "now"_a)
        .def("snapshot", &snapshot)
        .def("restore", &restore, "snapshot"_a, "observations"_a, "now"_a)
        .def("reconcile", &reconcile, "stored"_a, "now"_a)
        .def_prop_ro("cached", &LeafPolicy::cached)
        .def_prop_ro("known", &LeafPolicy::known);
    nb::class_<ShadowCaches>(m, "ShadowCaches")
        .def(nb::init<size_t, size_t>(), "capacity"_a, "known_max"_a)
        .def("use", &ShadowCaches::use, "chain"_a, "now"_a)
        .def("shrink", &ShadowCaches::shrink, "cached"_a, "now"_a)
        .def("learn_from", [](ShadowCaches& caches, const nb::bytes& others) { caches.learn_from(to_observations(others)); }, "others"_a)
        .def_prop_ro("lead", &ShadowCaches::lead);
}
