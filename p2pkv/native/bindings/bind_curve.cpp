// Python bindings of the capacity curve's simulation. Callers use them through p2pkv/agent/curve.
#include <nanobind/nanobind.h>
#include <nanobind/stl/array.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include "packed.hpp"
#include "scaled_caches.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv::curve;
using namespace p2pkv::packed;

namespace {

using LookupFields = std::tuple<double, uint32_t, uint64_t, uint32_t, uint32_t, nb::bytes>;

uint64_t checked(uint64_t stride_bytes) {
    if (stride_bytes == 0) throw nb::value_error("the sampling stride must be positive");
    return stride_bytes;
}

nb::tuple sample_blocks(nb::handle packed, size_t start, uint64_t slot_bytes, uint64_t stride_bytes) {
    const std::vector<uint64_t> keys = unpack<uint64_t>(packed);
    start = std::min(start, keys.size());
    std::vector<Sample> out;
    out.reserve(keys.size());
    sample(std::span(keys).first(start), slot_bytes, checked(stride_bytes), out);
    const size_t before = out.size();
    sample(std::span(keys).subspan(start), slot_bytes, stride_bytes, out);
    return nb::make_tuple(before, pack(out));
}

bool add(ScaledCaches& caches, const std::vector<LookupFields>& fields, double offset_s) {
    std::vector<Lookup> lookups;
    for (const auto& [at, count, tokens, block_tokens, in_engine, blocks] : fields)
        lookups.push_back({at + offset_s, count, tokens, block_tokens, in_engine, unpack<Sample>(blocks)});
    return caches.add(std::move(lookups));
}

auto replay_until(ScaledCaches& caches, double until, const std::vector<double>& capacities_bytes, double budget_s) {
    const nb::gil_scoped_release released;
    const Totals all = caches.advance(until, capacities_bytes, budget_s);
    return std::tuple(all.lookups, all.tokens, all.sampled_blocks, all.represented_blocks, all.new_tokens, all.missed_tokens, all.filled);
}

}  // namespace

void bind_curve(nb::module_& m) {
    m.def("sample_blocks", &sample_blocks, "keys"_a, "start"_a, "slot_bytes"_a, "stride_bytes"_a);
    nb::class_<ScaledCaches>(m, "ScaledCaches")
        .def("__init__", [](ScaledCaches* self, uint64_t stride_bytes) { new (self) ScaledCaches(checked(stride_bytes)); }, "stride_bytes"_a)
        .def("add", &add, "lookups"_a, "offset_s"_a)
        .def("advance", &replay_until, "until"_a, "capacities_bytes"_a, "budget_s"_a)
        .def("clear", &ScaledCaches::clear, nb::call_guard<nb::gil_scoped_release>());
}
