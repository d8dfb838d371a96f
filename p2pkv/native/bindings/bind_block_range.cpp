// Python bindings of block ranges and packed keys, documented in p2pkv/_native.pyi. Calls keep the GIL.
#include <nanobind/nanobind.h>
#include <nanobind/stl/shared_ptr.h>

#include <algorithm>
#include <map>

#include "../../index/core/index_key.hpp"
#include "block.hpp"
#include "packed.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv::packed;
using namespace p2pkv::store;

namespace {

template <class T, class Field>
nb::bytes column(const BlockRange& range, T hole, Field&& field) {
    std::vector<T> out(range.blocks.size(), hole);
    for (size_t i = 0; i < out.size(); ++i)
        if (range.blocks[i] != nullptr) out[i] = field(*range.blocks[i]);
    return pack(out);
}

template <class T>
std::vector<T> selected(const std::vector<T>& items, nb::handle packed_flags) {
    const auto flags = unpack<uint8_t>(packed_flags);
    if (flags.size() != items.size()) throw nb::value_error("a selection needs one flag per entry");
    std::vector<T> out;
    out.reserve(flags.size() - static_cast<size_t>(std::ranges::count(flags, 0)));
    for (size_t i = 0; i < flags.size(); ++i)
        if (flags[i] != 0) out.push_back(items[i]);
    return out;
}

const Block* first_block(const BlockRange& range) {
    for (const BlockRef& block : range.blocks)
        if (block != nullptr) return block.get();
    return nullptr;
}

// Callers size their copies by `block_bytes`, so a range must not mix namespaces.
void check_same_namespace(const Block*& first, const Block* block) {
    if (first == nullptr) first = block;
    if (block != nullptr && block->space_id != first->space_id) throw nb::value_error("a range's blocks must have one namespace");
}

void construct(BlockRange* self, nb::iterable entries) {
    Blocks blocks;
    const Block* first = nullptr;
    for (const nb::handle entry : entries) {
        blocks.push_back(entry.is_none() ? nullptr : nb::cast<BlockRef>(entry));
        check_same_namespace(first, blocks.back().get());
    }
    new (self) BlockRange{std::move(blocks)};
}

BlockRange join(nb::iterable ranges) {
    BlockRange out;
    const Block* first = nullptr;
    for (const nb::handle each : ranges) {
        const auto& range = nb::cast<const BlockRange&>(each);
        check_same_namespace(first, first_block(range));
        out.blocks.insert(out.blocks.end(), range.blocks.begin(), range.blocks.end());
    }
    return out;
}

BlockRange slice(const BlockRange& range, const nb::slice& part) {
    auto [at, stop, step, count] = part.compute(range.blocks.size());
    BlockRange out;
    out.blocks.reserve(count);
    for (; out.blocks.size() < count; at += step) out.blocks.push_back(range.blocks[static_cast<size_t>(at)]);
    return out;
}

BlockRef entry(const BlockRange& range, Py_ssize_t at) {
    return range.blocks.at(static_cast<size_t>(at < 0 ? at + std::ssize(range.blocks) : at));
}

BlockRange compact(BlockRange range) {
    std::erase(range.blocks, nullptr);
    return range;
}

nb::list hashes(const BlockRange& range) {
    nb::list out;
    for (const BlockRef& block : range.blocks) out.append(to_bytes(block == nullptr ? "" : block->key()));
    return out;
}

nb::dict group_keys(nb::handle packed_keys, nb::handle packed_labels) {
    const auto keys = unpack<uint64_t>(packed_keys), labels = unpack<uint64_t>(packed_labels);
    if (keys.size() != labels.size()) throw nb::value_error("grouping needs one label per key");
    std::map<uint64_t, std::vector<uint64_t>> groups;
    for (size_t i = 0; i < keys.size(); ++i) groups[labels[i]].push_back(keys[i]);
    nb::dict out;
    for (const auto& [label, group] : groups) out[nb::int_(label)] = pack(group);
    return out;
}

}  // namespace

void bind_block_range(nb::module_& m) {
    using Range = const BlockRange&;
    nb::class_<BlockRange>(m, "BlockRange")
        .def("__init__", &construct, "entries"_a = nb::tuple())
        .def_static("join", &join, "ranges"_a)
        .def("__len__", [](Range range) { return range.blocks.size(); })
        .def("__getitem__", &slice)
        .def("__getitem__", &entry)
        .def("__iter__", [](nb::handle range) { return nb::steal(PySeqIter_New(range.ptr())); })
        .def("select", [](Range range, nb::handle flags) { return BlockRange{selected(range.blocks, flags)}; }, "flags"_a)
        .def("compact", &compact)
        .def("hashes", &hashes)
        .def_prop_ro("count", [](Range range) { return std::ssize(range.blocks) - std::ranges::count(range.blocks, BlockRef()); })
        .def_prop_ro("namespace", [](Range range) { return first_block(range) ? first_block(range)->space_id : 0; })
        .def_prop_ro("block_bytes", [](Range range) { return first_block(range) ? first_block(range)->length : 0; })
        .def_prop_ro("found", [](Range range) { return column<uint8_t>(range, 0, [](const Block&) { return true; }); })
        .def(
            "offsets",
            [](Range range, uint64_t base) { return column(range, ~uint64_t{0}, [&](const Block& block) { return base + block.offset; }); },
            "base"_a = 0)
        .def("checksums",
             [](Range range) {
                 return column(range, Digest{}, [](const Block& block) { return block.has_checksum ? block.checksum : Digest{}; });
             })
        .def("index_keys",
             [](Range range) {
                 return column<uint64_t>(range, 0, [](const Block& block) { return p2pkv::index::index_key(block.space_id, block.key()); });
             })
        .def(
            "in_state",
            [](Range range, int state) {
                return column<uint8_t>(range, 0, [&](const Block& block) { return block.state == static_cast<State>(state); });
            },
            "state"_a)
        .def("used", [](Range range) { return column<uint8_t>(range, 0, [](const Block& block) { return block.uses != 0; }); });
    m.def("select_keys", [](nb::handle keys, nb::handle flags) { return pack(selected(unpack<uint64_t>(keys), flags)); }, "keys"_a, "flags"_a);
    m.def("group_keys", &group_keys, "keys"_a, "labels"_a);
}
