// Python bindings of the reuse-aware eviction policy. Callers use it through p2pkv/store/eviction/reuse.py.
#include <nanobind/nanobind.h>
#include <nanobind/stl/vector.h>

#include "leaf_policy.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using p2pkv::store::LeafPolicy;

void bind_policy(nb::module_& m) {
    nb::class_<LeafPolicy>(m, "LeafPolicy")
        .def(nb::init<size_t>(), "known_max"_a)
        .def("use", &LeafPolicy::use, "chain"_a, "now"_a)
        .def("evict", &LeafPolicy::evict, "count"_a, "now"_a)
        .def_prop_ro("known", &LeafPolicy::known);
}
