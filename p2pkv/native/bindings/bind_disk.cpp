// Python bindings of the disk tier's I/O and of the demotion queue, documented in p2pkv/_native.pyi.
#include <nanobind/nanobind.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/vector.h>

#include "buffer.hpp"
#include "bytes_view.hpp"
#include "disk/readers.hpp"
#include "disk/write_queue.hpp"
#include "packed.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv::disk;
using p2pkv::Buffer;
using p2pkv::bytes_view;
using p2pkv::packed::pack;
using p2pkv::store::BlockRange;

namespace {

using Files = std::vector<BlockFile*>;
using WithoutGil = nb::call_guard<nb::gil_scoped_release>;

void check_inside(const BlockRange& range, const Buffer& arena) {
    for (const auto& block : range.blocks)
        if (block == nullptr || block->offset + whole_pages(block->length) > arena.size())
            throw nb::value_error("each entry of the range must be a block in the arena");
}

void append(JournalFile& journal, nb::handle records) {
    const Buffer buffer(records, false);
    int error;
    {
        nb::gil_scoped_release unlocked;
        error = journal.append({static_cast<const char*>(buffer.data()), buffer.size()});
    }
    if (error == 0) return;
    errno = error;
    PyErr_SetFromErrno(PyExc_OSError);
    throw nb::python_error();
}

bool probe(const BlockFile& file, uint64_t offset, nb::handle memory) {
    const Buffer pages(memory, true);
    if (pages.size() % kPageBytes != 0) throw nb::value_error("a probe reads whole pages");
    nb::gil_scoped_release unlocked;
    return file.probe(offset, static_cast<char*>(pages.data()), pages.size()) == 0;
}

nb::bytes write_to_disks(const Files& writable, const Files& all, const BlockRange& range, nb::handle memory, double seconds) {
    const Buffer arena(memory, false);
    check_inside(range, arena);
    std::vector<WriteOutcome> outcomes;
    {
        nb::gil_scoped_release unlocked;
        outcomes = write_blocks(writable, all, range.blocks, static_cast<const char*>(arena.data()), seconds);
    }
    return pack(outcomes);
}

nb::bytes find_on_disks(const Files& files, const BlockRange& range) {
    std::vector<std::string_view> keys;
    keys.reserve(range.blocks.size());
    for (const auto& block : range.blocks) {
        if (block == nullptr) throw nb::value_error("each entry of the range must be a block");
        keys.push_back(block->key());
    }
    std::vector<uint8_t> found(keys.size());
    if (keys.empty()) return pack(found);
    for (const BlockFile* file : files) {
        const std::vector<uint8_t> here = file->metadata.present(range.blocks.front()->space_id, keys);
        for (size_t i = 0; i < found.size(); ++i) found[i] |= here[i];
    }
    return pack(found);
}

// The readers, with the Python objects that must outlive their threads.
struct DiskReaders {
    DiskReaders(nb::tuple files, nb::handle memory, unsigned threads, uint64_t report_bytes, unsigned errors_max)
        : files(files),
          arena(memory, true),
          readers(nb::cast<Files>(files), static_cast<char*>(arena.data()), {threads, report_bytes, errors_max}) {}
    nb::tuple files;
    Buffer arena;
    Readers readers;
};

}  // namespace

void bind_disk(nb::module_& m) {
    nb::class_<JournalFile>(m, "JournalFile")
        .def(nb::init<>())
        .def("switch_to", &JournalFile::switch_to, "fd"_a, WithoutGil())
        .def("append", &append, "records"_a)
        .def_prop_ro("size", &JournalFile::bytes);

    nb::class_<BlockFile>(m, "BlockFile")
        .def(nb::init<int, p2pkv::store::Store&, JournalFile&>(), "fd"_a, "metadata"_a, "journal"_a, nb::keep_alive<1, 3>(),
             nb::keep_alive<1, 4>())
        .def("busy_since", &BlockFile::busy_since, "writing"_a)
        .def("probe", &probe, "offset"_a, "pages"_a)
        .def(
            "activity",
            [](const BlockFile& file, bool writing) {
                const Activity activity = file.activity(writing);
                return nb::make_tuple(activity.blocks, activity.bytes, activity.busy_s, activity.silent_s);
            },
            "writing"_a)
        .def("counters",
             [](const BlockFile& file) {
                 return nb::make_tuple(file.written_blocks.load(), file.written_bytes.load(), file.read_blocks.load(),
                                       file.read_bytes.load());
             })
        .def("take_moved_bytes", [](BlockFile& file) { return file.moved_bytes.exchange(0); })
        .def("take_results", [](BlockFile& file) {
            nb::list out;
            for (const IoResult& each : file.take_results()) out.append(nb::make_tuple(static_cast<int>(each.operation), each.error));
            return out;
        });

    m.def("find_on_disks", &find_on_disks, "disks"_a, "blocks"_a);
    m.def("write_to_disks", &write_to_disks, "writable"_a, "disks"_a, "blocks"_a, "memory"_a, "seconds"_a);

    nb::class_<Read>(m, "DiskRead")
        .def_prop_ro("checksums", [](const Read& read) { return pack(read.checksums); })
        .def_prop_ro("first_block_at", [](const Read& read) { return read.first_block_at.load(); });

    nb::class_<DiskReaders>(m, "DiskReaders")
        .def(nb::init<nb::tuple, nb::handle, unsigned, uint64_t, unsigned>(), "files"_a, "memory"_a, "threads"_a,
             "report_bytes"_a, "errors_max"_a)
        .def_prop_ro("fd", [](const DiskReaders& self) { return self.readers.reports.fd(); })
        .def("drain", [](DiskReaders& self) { return self.readers.reports.drain(); })
        .def(
            "start",
            [](DiskReaders& self, uint64_t job, const BlockRange& slots, nb::bytes wanted, nb::bytes usable, double ttl_s) {
                check_inside(slots, self.arena);
                return self.readers.start(job, slots.blocks, bytes_view(wanted), bytes_view(usable), ttl_s);
            },
            "job"_a, "slots"_a, "wanted"_a, "usable"_a, "ttl_s"_a)
        .def("states", [](DiskReaders& self, const Read& read) { return pack(self.readers.states(read)); }, "read"_a)
        .def("cancel", [](DiskReaders& self, Read& read) { self.readers.cancel(read); }, "read"_a)
        .def("stop", [](DiskReaders& self, double timeout_s) { return self.readers.stop(timeout_s); }, "timeout_s"_a, WithoutGil());

    static constexpr auto priority_of = [](uint8_t value) {
        if (value > static_cast<uint8_t>(p2pkv::disk::Priority::early)) throw nb::value_error("unknown write priority");
        return static_cast<p2pkv::disk::Priority>(value);
    };
    nb::class_<WriteQueue>(m, "WriteQueue")
        .def(nb::init<>())
        .def("__len__", &WriteQueue::size)
        .def_prop_ro("tracked", &WriteQueue::tracked)
        .def_prop_ro("ready", &WriteQueue::ready)
        .def(
            "add", [](WriteQueue& self, const BlockRange& range, uint8_t priority) { self.add(range.blocks, priority_of(priority)); },
            "blocks"_a, "priority"_a = 0)
        .def(
            "candidates",
            [](WriteQueue& self, uint8_t priority, size_t most, bool newest) {
                return BlockRange{self.candidates(priority_of(priority), most, newest)};
            },
            "priority"_a, "most"_a, "newest"_a)
        .def(
            "schedule",
            [](WriteQueue& self, const BlockRange& range, uint8_t priority) { self.schedule(range.blocks, priority_of(priority)); },
            "blocks"_a, "priority"_a)
        .def("unschedule", &WriteQueue::unschedule)
        .def(
            "dismiss", [](WriteQueue& self, const BlockRange& range, bool is_loss) { self.dismiss(range.blocks, is_loss); },
            "blocks"_a, "is_loss"_a)
        .def("cancel", [](WriteQueue& self, const BlockRange& range) { self.cancel(range.blocks); }, "blocks"_a)
        .def("clear", &WriteQueue::clear)
        .def("next_block_bytes",
             [](WriteQueue& self) {
                 const auto* block = self.front();
                 return block == nullptr ? 0 : block->length;
             })
        .def("take", [](WriteQueue& self, size_t most) { return BlockRange{self.take(most)}; }, "most"_a)
        .def(
            "finish",
            [](WriteQueue& self, const BlockRange& range, nb::bytes follow_ups) { self.finish(range.blocks, bytes_view(follow_ups)); },
            "blocks"_a, "follow_ups"_a)
        .def("sweep", &WriteQueue::sweep)
        .def("take_lost", [](WriteQueue& self) {
            nb::list out;
            for (auto& [key, blocks] : self.take_lost())
                out.append(nb::make_tuple(std::move(blocks), static_cast<int>(key.second)));
            return out;
        });
}
