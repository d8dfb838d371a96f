// Python bindings of the store, documented in p2pkv/_native.pyi and wrapped by p2pkv/store/dram.py. Calls keep the GIL
// unless they scan all blocks, because the mutex is held for microseconds and releasing the GIL would cost more than
// waiting. No I/O thread ever waits for the GIL while holding the mutex.
#include <nanobind/nanobind.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/vector.h>

#include <cerrno>
#include <map>
#include <system_error>

#include "../../index/core/index_key.hpp"
#include "guard.hpp"
#include "packed.hpp"
#include "store.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv::packed;
using namespace p2pkv::store;

void bind_block_range(nb::module_& m);

namespace {

nb::tuple pin_range(Store& store, uint64_t space, nb::handle keys, double ttl_s, double now, uint64_t holder, bool verified_only) {
    PinnedBlocks got = store.pin_blocks(space, Keys(keys).views(), ttl_s, now, holder, verified_only);
    return nb::make_tuple(got.lease, got.ttl_s, got.expires_at, BlockRange{std::move(got.blocks)}, got.considered);
}

// `mover` is None, or a callable that carries out a list of (from, to) moves.
nb::tuple reserve_range(Store& store, uint64_t space, nb::handle keys, double now, nb::handle mover) {
    constexpr uint8_t kStatus[] = {0, 7, 5, 6, 9};  // the p2pkv.types.Status of each Reserved
    const Mover move = [&](const Moves& moves) {
        nb::list pairs;
        for (const Move& each : moves) pairs.append(nb::make_tuple(each.from, each.to));
        mover(pairs);
    };
    ReservedRange got = store.reserve_range(space, Keys(keys).views(), now, mover.is_none() ? Mover() : move);
    std::vector<uint8_t> statuses(got.results.size());
    std::ranges::transform(got.results, statuses.begin(), [&](Reserved result) { return kStatus[static_cast<int>(result)]; });
    return nb::make_tuple(std::move(got.slots), pack(statuses));
}

nb::bytes commit_range(Store& store, const BlockRange& slots, nb::handle checksums, double now) {
    const auto digests = unpack<Digest>(checksums);
    if (digests.size() != slots.blocks.size()) throw nb::value_error("each entry needs a checksum of 16 bytes");
    std::vector<uint8_t> flags;
    for (const Ended ended : store.commit_range(slots.blocks, digests.data(), now))
        flags.push_back(ended == Ended::over ? 2 : ended == Ended::done);
    return pack(flags);
}

nb::list cool_ranges(Store& store, double share) {
    std::map<uint64_t, BlockRange> by_space;
    for (BlockRef& block : store.cool(share)) by_space[block->space_id].blocks.push_back(std::move(block));
    nb::list out;
    for (auto& [space, range] : by_space) out.append(std::move(range));
    return out;
}

nb::tuple next_places(const Store& store, uint64_t space, size_t most, bool queued) {
    std::vector<uint64_t> keys;
    nb::list places;
    for (const BlockRef& block : store.next(space, most, queued)) {
        keys.push_back(p2pkv::index::index_key(block->space_id, block->key()));
        places.append(to_bytes(std::string(reinterpret_cast<const char*>(&block->space_id), sizeof space).append(block->key())));
    }
    return nb::make_tuple(pack(keys), places);
}

nb::bytes record_range(const Store& store, const BlockRange& range) {
    std::string out;
    for (const BlockRef& block : range.blocks)
        if (block != nullptr) out += store.record(*block, /*with_tentative=*/true);
    return to_bytes(out);
}

nb::bytes record_gone_range(Store& store, uint64_t space, nb::handle hashes) {
    const Keys keys(hashes);
    std::string out;
    for (const std::string_view key : keys.views()) out += store.record_gone(space, key);
    return to_bytes(out);
}

bool release(Store& store, uint64_t lease, double now, std::optional<uint64_t> holder) {
    return holder ? store.release(lease, now, *holder) : store.release_any(lease, now);
}

// Usually there is no change, or only the block that was just committed.
nb::object take_changes(Store& store) {
    const Events events = store.take_events();
    if (events.keys.empty()) return nb::none();
    const Changes changes = latest_changes(events);
    return nb::make_tuple(pack(changes.gone), pack(changes.dram), pack(changes.dram_spaces));
}

nb::tuple take_events(Store& store) {
    const Events events = store.take_events();
    return nb::make_tuple(pack(events.keys), pack(events.tiers));
}

nb::list to_list_of_bytes(const std::vector<std::string>& keys) {
    nb::list out;
    for (const std::string& key : keys) out.append(to_bytes(key));
    return out;
}

nb::list keys_of(const Store& store, uint64_t space, size_t limit) {
    std::vector<std::string> keys;
    {
        nb::gil_scoped_release unlocked;
        keys = store.keys(space, limit);
    }
    return to_list_of_bytes(keys);
}

nb::list hot(const Store& store, uint64_t space, size_t limit, nb::bytes after) {
    return to_list_of_bytes(store.hot(space, limit, {after.c_str(), after.size()}));
}

nb::bytes count_marks(Store& store, uint64_t space, nb::bytes from, size_t most, double now) {
    return to_bytes(store.count_marks(space, {from.c_str(), from.size()}, most, now));
}

nb::bytes index_keys(const Store& store) {
    std::vector<uint64_t> keys;
    {
        nb::gil_scoped_release unlocked;
        keys = store.index_keys();
    }
    return pack(keys);
}

nb::bytes records(const Store& store) {
    std::string all;
    {
        nb::gil_scoped_release unlocked;
        all = store.records();
    }
    // At 128 bytes per block the result can be large, so it is also filled without the GIL.
    auto made = nb::steal<nb::bytes>(PyBytes_FromStringAndSize(nullptr, static_cast<Py_ssize_t>(all.size())));
    if (!made.is_valid()) throw nb::python_error();
    char* to = PyBytes_AsString(made.ptr());
    {
        nb::gil_scoped_release unlocked;
        all.copy(to, all.size());
        std::string().swap(all);
    }
    return made;
}

nb::tuple restore(Store& store, nb::bytes records, double now) {
    Store::Restored restored;
    {
        nb::gil_scoped_release unlocked;
        restored = store.restore({records.c_str(), records.size()}, now);
    }
    return nb::make_tuple(restored.blocks, restored.damaged);
}

[[noreturn]] void raise_os_error(const std::system_error& error) {
    errno = error.code().value();
    PyErr_SetFromErrno(PyExc_OSError);
    throw nb::python_error();
}

nb::tuple adopt(Store& store, int table_fd, uint32_t run, bool keep_directory, double now) {
    Store::Adopted adopted;
    try {
        nb::gil_scoped_release unlocked;
        adopted = store.adopt(table_fd, run, keep_directory, now);
    } catch (const UnreadableTable& error) {
        throw nb::value_error(error.what());
    } catch (const std::system_error& error) {
        raise_os_error(error);
    }
    return nb::make_tuple(adopted.blocks, adopted.dropped, adopted.fences);
}

// The verify functions run without the GIL.
void verify_block(Store& store, uintptr_t arena, Block& block) {
    if (block.verified.load(std::memory_order_relaxed)) return;
    Digest digest;
    const bool readable = p2pkv::guarded_hash(reinterpret_cast<const void*>(arena + block.offset), block.length, &digest);
    store.end_verification(block, readable && digest == block.checksum);
}

nb::bytes verify_range(Store& store, uintptr_t arena, const BlockRange& range) {
    std::vector<uint8_t> verified;
    {
        nb::gil_scoped_release unlocked;
        for (const BlockRef& block : range.blocks) {
            if (block != nullptr) verify_block(store, arena, *block);
            verified.push_back(block != nullptr && block->verified);
        }
    }
    return pack(verified);
}

bool verify_next(Store& store, uintptr_t arena, uint64_t bytes_wanted) {
    const std::optional<Blocks> blocks = store.next_unverified(bytes_wanted);
    if (!blocks) return false;
    for (const BlockRef& block : *blocks) verify_block(store, arena, *block);
    return true;
}

nb::dict stats(const Store& store) {
    const Stats stats = store.stats();
    nb::dict out;
    out["capacity_bytes"] = stats.capacity_bytes;
    out["free_bytes"] = stats.free_bytes;
    out["live_bytes"] = stats.live_bytes;
    out["pinned_bytes"] = stats.pinned_bytes;
    out["quarantined_bytes"] = stats.quarantined_bytes;
    out["namespaces"] = stats.namespaces;
    out["blocks_live"] = stats.blocks_live;
    out["blocks_writing"] = stats.blocks_writing;
    out["blocks_unlisted"] = stats.blocks_unlisted;
    out["blocks_quarantined"] = stats.blocks_quarantined;
    out["leases"] = stats.leases;
    out["commits_total"] = stats.commits;
    out["aborts_total"] = stats.aborts;
    out["evictions_total"] = stats.evictions;
    out["extents_reclaimed_total"] = stats.extents_reclaimed;
    out["quarantines_total"] = stats.quarantines;
    out["leases_expired_total"] = stats.leases_expired;
    out["no_space_total"] = stats.no_space;
    return out;
}

void check_integrity(const Store& store) {
    std::string problem;
    {
        nb::gil_scoped_release unlocked;
        problem = store.problem();
    }
    if (!problem.empty()) {
        PyErr_SetString(PyExc_AssertionError, problem.c_str());
        throw nb::python_error();
    }
}

void construct(Store* self, uint64_t capacity_bytes, uint64_t extent_bytes, bool evict, double ttl_min_s,
               double ttl_max_s, uint64_t leases_max, uint64_t leases_per_holder_max, uint64_t bytes_per_holder_max,
               uint64_t pinned_bytes_max, std::optional<uint64_t> lease_seed) {
    const LeaseLimits limits{ttl_min_s, ttl_max_s, leases_max, leases_per_holder_max, bytes_per_holder_max};
    new (self) Store(Options{capacity_bytes, extent_bytes, evict, limits, pinned_bytes_max, lease_seed});
}

nb::object repr(const Block& block) {
    return nb::str("<Block {} of {:016x} at {}, {} bytes, generation {}, state {}, pins {}>")
        .attr("format")(to_bytes(block.key()).attr("hex")(), block.space_id, block.offset, block.length,
                        block.generation, static_cast<int>(block.state.load()), block.pins.load());
}

}  // namespace

void bind_store(nb::module_& m) {
    nb::class_<Block>(m, "Block")
        .def_prop_ro("namespace", [](const Block& block) { return block.space_id; })
        .def_prop_ro("key", [](const Block& block) { return to_bytes(block.key()); })
        .def_prop_ro("offset", [](const Block& block) { return block.offset; })
        .def_prop_ro("length", [](const Block& block) { return block.length; })
        .def_prop_ro("generation", [](const Block& block) { return block.generation; })
        .def_prop_ro("used_at", [](const Block& block) { return block.used_at.load(std::memory_order_relaxed); })
        .def_prop_ro("state", [](const Block& block) { return static_cast<int>(block.state.load()); })
        .def_prop_ro("verified", [](const Block& block) { return block.verified.load(); })
        .def("is_intact", &Block::is_intact)
        .def_prop_ro("uses", [](const Block& block) { return block.uses; })
        .def_prop_ro("pins", [](const Block& block) { return block.pins.load(std::memory_order_relaxed); })
        .def_prop_ro("checksum",
                     [](const Block& block) {
                         const bool has_checksum = block.has_checksum.load(std::memory_order_acquire);
                         return nb::bytes(block.checksum.data(), has_checksum ? block.checksum.size() : 0);
                     })
        .def("__repr__", &repr);
    bind_block_range(m);

    nb::class_<Store>(m, "Store")
        .def("__init__", &construct, nb::kw_only(), "capacity_bytes"_a, "extent_bytes"_a, "evict"_a, "ttl_min_s"_a,
             "ttl_max_s"_a, "leases_max"_a, "leases_per_holder_max"_a, "bytes_per_holder_max"_a, "pinned_bytes_max"_a,
             "lease_seed"_a = nb::none())
        .def(
            "publish",
            [](Store& store, int table_fd, int marks_fd, uint64_t entries) {
                try {
                    store.publish(table_fd, marks_fd, entries);
                } catch (const std::system_error& error) {
                    raise_os_error(error);
                }
            },
            "table_fd"_a, "marks_fd"_a, "entries"_a)
        .def("direct_reads",
             [](const Store& store) {
                 const Directory* directory = store.directory();
                 return directory == nullptr ? nb::make_tuple(0, 0)
                                             : nb::make_tuple(directory->blocks_read(), directory->bytes_read());
             })
        .def("open", &Store::open, "namespace"_a, "block_bytes"_a, "slot_bytes"_a)
        .def("drop", &Store::drop, "namespace"_a, nb::call_guard<nb::gil_scoped_release>())
        .def("release", &release, "lease_id"_a, "now"_a, "holder"_a = nb::none())
        .def("expire", &Store::expire, "now"_a)
        .def("commit_move", &Store::commit_move, "block"_a, "copy"_a)
        .def("pin_range", &pin_range, "namespace"_a, "keys"_a, "ttl_s"_a, "now"_a, "holder"_a, "verified_only"_a = false)
        .def("share", &Store::share, "lease_id"_a, "ttl_s"_a, "now"_a, "holder"_a)
        .def("reserve_range", &reserve_range, "namespace"_a, "keys"_a, "now"_a, "mover"_a = nb::none())
        .def("commit_range", &commit_range, "slots"_a, "checksums"_a, "now"_a)
        .def("abort_range", [](Store& store, const BlockRange& slots) { return store.abort_range(slots.blocks); }, "slots"_a)
        .def(
            "park_range", [](Store& store, const BlockRange& slots, uint64_t token) { return store.park_range(slots.blocks, token); },
            "slots"_a, "token"_a)
        .def(
            "lookup_range",
            [](const Store& store, uint64_t space, nb::handle keys) { return store.lookup_range(space, Keys(keys).views()); },
            "namespace"_a, "keys"_a)
        .def(
            "delete_range",
            [](Store& store, uint64_t space, nb::handle keys) { return pack(store.erase_range(space, Keys(keys).views())); },
            "namespace"_a, "keys"_a)
        .def("clear", &Store::clear, "token"_a)
        .def(
            "present",
            [](const Store& store, uint64_t space, nb::handle keys) {
                return pack(store.present(space, Keys(keys).views()));
            },
            "namespace"_a, "keys"_a)
        .def(
            "touch",
            [](Store& store, uint64_t space, nb::handle keys, double now) {
                return store.touch(space, Keys(keys).views(), now);
            },
            "namespace"_a, "keys"_a, "now"_a)
        .def("count", &Store::count, "namespace"_a)
        .def("keys", &keys_of, "namespace"_a, "limit"_a)
        .def("page_after", &Store::page_after, "namespace"_a, "previous"_a, "limit"_a)
        .def("hot", &hot, "namespace"_a, "limit"_a, "after"_a)
        .def("count_marks", &count_marks, "namespace"_a, "from_key"_a, "most"_a, "now"_a)
        .def(
            "room",
            [](const Store& store, uint64_t space) {
                const Store::Room room = store.room(space);
                return nb::make_tuple(room.live, room.free, room.chosen);
            },
            "namespace"_a)
        .def("next", &next_places, "namespace"_a, "most"_a, "queued"_a = false)
        .def("evictable", &Store::evictable_range, "namespace"_a, "most"_a)
        .def("deferred", &Store::deferred_range, "namespace"_a, "most"_a)
        .def(
            "protect",
            [](Store& store, nb::handle keys, double ttl_s, double now) { return store.protect(unpack<uint64_t>(keys), ttl_s, now); },
            "keys"_a, "ttl_s"_a, "now"_a)
        .def("cool_ranges", &cool_ranges, "share"_a)
        .def("lru_moves", &Store::lru_moves, "namespace"_a)
        .def(
            "touch_behind",
            [](Store& store, uint64_t space, nb::handle keys, nb::handle predecessor, double now) {
                return store.touch_behind(space, Keys(keys).views(), view(predecessor), now);
            },
            "namespace"_a, "keys"_a, "predecessor"_a, "now"_a)
        .def(
            "spare",
            [](Store& store, uint64_t space, nb::handle keys) { return pack(store.spare(space, Keys(keys).views(), true)); },
            "namespace"_a, "keys"_a)
        .def(
            "spare_needed",
            [](Store& store, uint64_t space, nb::handle keys) { return pack(store.spare(space, Keys(keys).views(), false)); },
            "namespace"_a, "keys"_a)
        .def(
            "add_reasons",
            [](Store& store, uint64_t space, nb::handle keys, uint8_t reasons) { store.add_reasons(space, Keys(keys).views(), reasons); },
            "namespace"_a, "keys"_a, "reasons"_a)
        .def(
            "remove_reasons",
            [](Store& store, uint64_t space, nb::handle keys, uint8_t reasons) {
                store.remove_reasons(space, Keys(keys).views(), reasons);
            },
            "namespace"_a, "keys"_a, "reasons"_a)
        .def("clear_reasons", &Store::clear_reasons, "reasons"_a)
        .def(
            "reasons", [](const Store& store, uint64_t space, nb::handle keys) { return pack(store.reasons(space, Keys(keys).views())); },
            "namespace"_a, "keys"_a)
        .def(
            "needed", [](const Store& store, uint64_t space, nb::handle keys) { return pack(store.needed(space, Keys(keys).views())); },
            "namespace"_a, "keys"_a)
        .def(
            "owned", [](const Store& store, uint64_t space, nb::handle keys) { return pack(store.owned(space, Keys(keys).views())); },
            "namespace"_a, "keys"_a)
        .def(
            "reused",
            [](Store& store, uint64_t space, nb::handle keys, double now) { return pack(store.reused(space, Keys(keys).views(), now)); },
            "namespace"_a, "keys"_a, "now"_a)
        .def(
            "retain",
            [](Store& store, uint64_t space, nb::handle keys, bool retained) {
                return pack(store.retain(space, Keys(keys).views(), retained));
            },
            "namespace"_a, "keys"_a, "retained"_a)
        .def(
            "spare_unevictable",
            [](Store& store, uint64_t space, nb::handle keys) { return pack(store.spare_unevictable(space, Keys(keys).views())); },
            "namespace"_a, "keys"_a)
        .def("set_retired", &Store::set_retired, "namespace"_a, "retired"_a)
        .def("is_retired", &Store::is_retired, "namespace"_a)
        .def("unneeded_bytes", &Store::unneeded_bytes)
        .def("evicted_needed_bytes", &Store::evicted_needed_bytes)
        .def(
            "choose",
            [](Store& store, uint64_t space, nb::handle keys, bool waive) { return pack(store.choose(space, Keys(keys).views(), waive)); },
            "namespace"_a, "keys"_a, nb::kw_only(), "waive"_a = false)
        .def(
            "choose_ahead", [](Store& store, uint64_t space, nb::handle keys) { store.choose_ahead(space, Keys(keys).views()); },
            "namespace"_a, "keys"_a)
        .def("record_range", &record_range, "blocks"_a)
        .def("record_gone_range", &record_gone_range, "namespace"_a, "keys"_a)
        .def("records", &records)
        .def("resist_scans", &Store::resist_scans, "returned_bytes_max"_a)
        .def(
            "mark_returned",
            [](Store& store, uint64_t space, nb::handle keys, double now, bool tentative) {
                return to_bytes(store.mark_returned(space, Keys(keys).views(), now, tentative));
            },
            "namespace"_a, "keys"_a, "now"_a, nb::kw_only(), "tentative"_a = false)
        .def("forget_victims", [](Store& store, nb::handle keys) { store.forget_victims(unpack<uint64_t>(keys)); }, "keys"_a)
        .def("restore", &restore, "records"_a, "now"_a)
        .def("adopt", &adopt, "table_fd"_a, "run"_a, "keep_directory"_a, "now"_a)
        .def("lift_fence", &Store::lift_fence, "since"_a, "except_offsets"_a)
        .def("fenced_slots", &Store::fenced_slots)
        .def("prepare_exit", &Store::prepare_exit)
        .def(
            "unverified",
            [](const Store& store, uint64_t space, nb::handle keys) { return BlockRange{store.unverified(space, Keys(keys).views())}; },
            "namespace"_a, "keys"_a)
        .def("verify_range", &verify_range, "arena"_a, "blocks"_a)
        .def("verify_next", &verify_next, "arena"_a, "bytes_wanted"_a, nb::call_guard<nb::gil_scoped_release>())
        .def("unverified_blocks", &Store::unverified_blocks)
        .def("corrupt_blocks", &Store::corrupt_blocks)
        .def("take_events", &take_events)
        .def("take_changes", &take_changes)
        .def("index_keys", &index_keys)
        .def("stats", &stats)
        .def("leased_bytes", &Store::leased_bytes)
        .def("check_integrity", &check_integrity)
        .def("ignore_leases_for_tests", &Store::ignore_leases_for_tests, "ignore"_a);
}
