// The entry point of p2pkv._native, and the bindings of the worker pool and the I/O engine. Arena memory is passed by
// address, because it stays mapped for the life of the process; a caller's memory is passed as a buffer.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>

#include <algorithm>
#include <cstring>

#include "buffer.hpp"
#include "io_engine.hpp"
#include "workers.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv;

void bind_store(nb::module_& m);
void bind_server(nb::module_& m);
void bind_directory(nb::module_& m);
void bind_disk(nb::module_& m);
void bind_mapping(nb::module_& m);
void bind_policy(nb::module_& m);
void bind_curve(nb::module_& m);
void bind_page_table(nb::module_& m);
void bind_gpu(nb::module_& m);

namespace {

nb::bytes to_bytes(const std::vector<Digest>& digests) {
    return nb::bytes(reinterpret_cast<const char*>(digests.data()), digests.size() * sizeof(Digest));
}

nb::bytes to_bytes(const std::vector<unsigned char>& bytes) {
    return nb::bytes(reinterpret_cast<const char*>(bytes.data()), bytes.size());
}

bool copy(nb::handle dst, nb::handle src) {
    Buffer to(dst, true), from(src, false);
    if (to.size() != from.size()) throw nb::value_error("copy: source and destination differ in length");
    nb::gil_scoped_release release;
    return guarded_copy(to.data(), from.data(), to.size(), CopyDeadline::max());
}

// Rows of three 64-bit words: destination, source, length.
bool copy_runs(nb::handle rows) {
    Buffer buffer(rows, false);
    struct Run {
        void* to;
        const void* from;
        size_t length;
    };
    if (buffer.size() % sizeof(Run) != 0) throw nb::value_error("copy_runs: each row must be three 64-bit words");
    nb::gil_scoped_release release;
    const Run* const runs = static_cast<const Run*>(buffer.data());
    const size_t count = buffer.size() / sizeof(Run);
    size_t total = 0;
    for (size_t i = 0; i < count; ++i) total += runs[i].length;
    for (size_t i = 0; i < count; ++i) {
        if (!guarded_copy(runs[i].to, runs[i].from, runs[i].length, CopyDeadline::max(), total >= kBypassCacheBytes)) return false;
    }
    return true;
}

nb::list hash_implementations() {
    nb::list names;
    for (const HashOps* ops : supported_hash_ops()) names.append(ops->name);
    return names;
}

nb::bytes checksum_with(const std::string& implementation, nb::handle src, size_t chunk_bytes, nb::handle dst) {
    const auto supported = supported_hash_ops();
    const auto found = std::ranges::find(supported, implementation, &HashOps::name);
    if (found == supported.end()) throw nb::value_error("checksum_with: this CPU has no such implementation");
    if (chunk_bytes == 0) throw nb::value_error("checksum_with: chunk_bytes must be positive");
    const bool copies = !dst.is_none();
    const Buffer from(src, false);
    const Buffer to(copies ? dst : src, copies);
    if (to.size() != from.size()) throw nb::value_error("checksum_with: source and destination differ in length");

    const HashOps& ops = **found;
    HashState state;
    ops.reset(&state);
    for (size_t done = 0; done < from.size(); done += chunk_bytes) {
        const char* const chunk = static_cast<const char*>(from.data()) + done;
        const size_t length = std::min(chunk_bytes, from.size() - done);
        if (copies) {
            ops.update_and_copy(&state, static_cast<char*>(to.data()) + done, chunk, length);
        } else {
            ops.update(&state, chunk, length);
        }
    }
    return to_bytes(std::vector{ops.digest(&state)});
}

uintptr_t address_of(nb::handle object) {
    Buffer buffer(object, false);
    return reinterpret_cast<uintptr_t>(buffer.data());
}

Work to_work(int work) {
    if (work < 0 || work > 2) throw nb::value_error("work must be 0 (copy), 1 (copy and hash) or 2 (hash)");
    return static_cast<Work>(work);
}

Clock::duration to_duration(double seconds) {
    return std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(std::clamp(seconds, 0.0, 86400.0)));
}

CopyDeadline to_deadline(double deadline_s) {
    return deadline_s < 0 ? CopyDeadline::max() : Clock::now() + to_duration(deadline_s);
}

std::vector<uint64_t> to_words(nb::handle packed) {
    Buffer buffer(packed, false);
    if (buffer.size() % sizeof(uint64_t) != 0) throw nb::value_error("addresses must be packed 64-bit words");
    std::vector<uint64_t> words(buffer.size() / sizeof(uint64_t));
    if (!words.empty()) std::memcpy(words.data(), buffer.data(), buffer.size());
    return words;
}

void submit_blocks(Workers& workers, uint64_t job, int work, nb::handle to, nb::handle source, size_t length, uintptr_t to_base,
                   uintptr_t source_base, double deadline_s) {
    const auto targets = to_words(to), sources = to_words(source);
    const bool writes = to_work(work) != Work::hash;
    if (writes && targets.size() != sources.size()) throw nb::value_error("a copy needs one destination per block");
    std::vector<WorkItem> items;
    items.reserve(sources.size());
    for (size_t i = 0; i < sources.size(); ++i) {
        if (sources[i] == UINT64_MAX || (writes && targets[i] == UINT64_MAX)) throw nb::value_error("cannot copy a block without a slot");
        items.push_back({reinterpret_cast<void*>(writes ? to_base + targets[i] : 0), reinterpret_cast<const void*>(source_base + sources[i]), length});
    }
    workers.submit(job, to_work(work), std::move(items), to_deadline(deadline_s));
}

// `addresses` has one packed destination address per block, or is empty. The caller keeps `slots` alive.
std::vector<Destination> to_destinations(uintptr_t arena, const store::BlockRange& slots, nb::handle addresses, double deadline_s) {
    const auto& blocks = slots.blocks;
    const auto places = to_words(addresses);
    if (std::ranges::any_of(blocks, [](const auto& block) { return !block; })) throw nb::value_error("every block needs a slot");
    if (!places.empty() && places.size() != blocks.size()) throw nb::value_error("places must be empty or have one address per block");
    const CopyDeadline until = to_deadline(deadline_s);
    std::vector<Destination> out;
    out.reserve(blocks.size());
    for (size_t i = 0; i < blocks.size(); ++i)
        out.push_back({blocks[i].get(), reinterpret_cast<unsigned char*>(arena) + blocks[i]->offset,
                       reinterpret_cast<unsigned char*>(places.empty() ? 0 : places[i]), until});
    return out;
}

bool submit_receive(IoEngine& engine, uint64_t job, int fd, nb::bytes request, store::Store& store, uintptr_t arena,
                    const store::BlockRange& slots, nb::handle places, double deadline_s, uint64_t progress_bytes) {
    return engine.submit(std::make_unique<Receive>(job, fd, to_deadline(deadline_s),
                                                   std::string(request.c_str(), request.size()), store,
                                                   to_destinations(arena, slots, places, deadline_s), progress_bytes));
}

void submit_verify(Workers& workers, uint64_t job, store::Store& store, uintptr_t arena, const store::BlockRange& slots,
                  nb::handle places, nb::bytes checksums, double deadline_s) {
    std::vector<Digest> expected(slots.blocks.size());
    if (checksums.size() != expected.size() * sizeof(Digest)) throw nb::value_error("verification needs one checksum per block");
    std::memcpy(expected.data(), checksums.c_str(), checksums.size());
    workers.verify(job, store, to_destinations(arena, slots, places, deadline_s), std::move(expected));
}

}  // namespace

NB_MODULE(_native, m) {
    nb::set_leak_warnings(false);  // some objects intentionally live until the process exits
    m.attr("HASH_IMPLEMENTATION") = hash_ops().name;
    m.def("hash_implementations", hash_implementations);
    m.def("checksum_with", checksum_with, "implementation"_a, "src"_a, "chunk_bytes"_a, "dst"_a = nb::none());
    m.def("copy", copy, "dst"_a, "src"_a);
    m.def("copy_runs", copy_runs, "rows"_a);
    m.def("address_of", address_of, "buffer"_a);
    m.def("never_free", [](nb::handle value) { value.inc_ref(); }, "value"_a);

    bind_store(m);
    bind_server(m);
    bind_directory(m);
    bind_disk(m);
    bind_mapping(m);
    bind_policy(m);
    bind_curve(m);
    bind_page_table(m);
    bind_gpu(m);

    nb::class_<Workers>(m, "Workers")
        .def(nb::init<unsigned>(), "threads"_a)
        .def_prop_ro("fd", &Workers::fd)
        .def("submit_blocks", submit_blocks, "job"_a, "work"_a, "to"_a, "source"_a, "length"_a, "to_base"_a, "source_base"_a,
             "deadline_s"_a)
        .def("verify", submit_verify, "job"_a, "store"_a, "arena"_a, "blocks"_a, "places"_a, "checksums"_a,
             "deadline_s"_a)
        .def("drain",
             [](Workers& self) {
                 nb::list out;
                 for (auto& done : self.drain())
                     out.append(nb::make_tuple(done.job, to_bytes(done.ok), to_bytes(done.digests), to_bytes(done.statuses)));
                 return out;
             })
        .def("stop", &Workers::stop, nb::call_guard<nb::gil_scoped_release>());

    nb::class_<IoEngine>(m, "IoEngine")
        .def(nb::init<size_t>(), "transfers_max"_a)
        .def_prop_ro("fd", &IoEngine::fd)
        .def("receive", submit_receive, "job"_a, "fd"_a, "request"_a, "store"_a, "arena"_a, "blocks"_a, "places"_a,
             "deadline_s"_a, "progress_bytes"_a)
        .def("cancel", &IoEngine::cancel, "job"_a)
        .def("drain",
             [](IoEngine& self) {
                 nb::list out;
                 for (auto& e : self.drain())
                     out.append(nb::make_tuple(e.job, e.final, static_cast<int>(e.code), e.first, to_bytes(e.statuses),
                                               to_bytes(e.placed), e.bytes, e.waited_s,
                                               nb::bytes(e.detail.data(), e.detail.size())));
                 return out;
             })
        .def("stop", &IoEngine::stop, nb::call_guard<nb::gil_scoped_release>());
}
