// The bindings of the copies between host memory and a GPU. Arrays are passed packed, as 64-bit words.
#include <nanobind/nanobind.h>

#include "gpu/copier.hpp"
#include "packed.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv;
using namespace p2pkv::gpu;

namespace {

void construct(Copier* self, bool is_load, nb::handle functions, uintptr_t kernel, unsigned thread_blocks, nb::handle slots,
               size_t batch_bytes, size_t direct_bytes_min, size_t buffered_bytes_min) {
    const Functions cuda = packed::unpack<Functions>(functions).at(0);
    new (self) Copier(is_load, cuda, kernel, thread_blocks, packed::unpack<Slot>(slots), {batch_bytes, direct_bytes_min, buffered_bytes_min});
}

size_t copy(Copier& self, nb::handle parts, nb::handle pages, nb::handle blocks, uintptr_t address, size_t chunk_bytes,
            nb::handle registered) {
    PageCopy copy = {packed::unpack<Part>(parts), packed::unpack<uint64_t>(pages), packed::unpack<uint64_t>(blocks)};
    const HostMemory host = {address, chunk_bytes, packed::unpack<uint8_t>(registered)};
    if (copy.pages.size() != copy.blocks.size()) throw nb::value_error("a copy needs one block per page");
    if (chunk_bytes == 0) throw nb::value_error("chunk_bytes must be positive");
    nb::gil_scoped_release release;
    return self.copy(std::move(copy), host);
}

}  // namespace

void bind_gpu(nb::module_& m) {
    nb::class_<Copier>(m, "GpuCopier")
        .def("__init__", construct, "is_load"_a, "functions"_a, "kernel"_a, "thread_blocks"_a, "slots"_a, "batch_bytes"_a,
             "direct_bytes_min"_a, "buffered_bytes_min"_a)
        .def("copy", copy, "parts"_a, "pages"_a, "blocks"_a, "address"_a, "chunk_bytes"_a, "registered"_a)
        .def_static("table_bytes", [](size_t batch_bytes) { return Batch::table_capacity(batch_bytes) * sizeof(KernelRange); }, "batch_bytes"_a);
}
