// Python bindings of the index. They take buffers, return packed little-endian bytes, and release the GIL in between.
// Types and meaning are documented in p2pkv/index/_core.pyi.
#include <nanobind/nanobind.h>
#include <nanobind/stl/array.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <memory>
#include <string>

#include "entries.hpp"
#include "holdings.hpp"
#include "index_key.hpp"
#include "key_tags.hpp"
#include "pending.hpp"
#include "prefix_index.hpp"

namespace nb = nanobind;
using namespace nb::literals;

namespace {

using p2pkv::index::Holdings;
using p2pkv::index::index_hash;
using p2pkv::index::index_key;
using p2pkv::index::IndexFull;
using p2pkv::index::Invalid;
using p2pkv::index::Key;
using p2pkv::index::Keys;
using p2pkv::index::KeyTags;
using p2pkv::index::kSpaceOfDigests;
using p2pkv::index::kTierMax;
using p2pkv::index::Pending;
using p2pkv::index::PrefixIndex;
using p2pkv::index::Sampler;

/// Holds a Python buffer of packed u64 keys, so that its exporter cannot free or resize it while it is in use.
/// Must be constructed and destroyed with the GIL held.
class KeysBuffer {
 public:
  explicit KeysBuffer(nb::handle source) {
    if (PyBytes_CheckExact(source.ptr())) {  // fast path: for a few keys, a buffer view costs as much as the lookup
      bytes_ = nb::borrow(source);
      set(PyBytes_AsString(source.ptr()), Py_SIZE(source.ptr()));
      return;
    }
    // Without PyBUF_STRIDES, the exporter must reject a buffer that is not contiguous.
    if (PyObject_GetBuffer(source.ptr(), &view_, PyBUF_ND | PyBUF_FORMAT) != 0) {
      if (PyErr_ExceptionMatches(PyExc_TypeError)) throw nb::python_error();
      PyErr_Clear();
      throw Invalid("keys must be one contiguous buffer");
    }
    try {
      check_format();
      set(view_.buf, view_.len);
    } catch (...) {
      PyBuffer_Release(&view_);
      throw;
    }
  }
  ~KeysBuffer() { PyBuffer_Release(&view_); }  // a no-op if no view was taken
  KeysBuffer(const KeysBuffer&) = delete;
  KeysBuffer& operator=(const KeysBuffer&) = delete;

  Keys keys() const { return {data_, size_}; }

 private:
  void set(const void* data, Py_ssize_t bytes) {
    if (bytes % static_cast<Py_ssize_t>(sizeof(Key)) != 0)
      throw Invalid("keys must be a multiple of 8 bytes long, not " + std::to_string(bytes));
    data_ = data;
    size_ = static_cast<std::size_t>(bytes) / sizeof(Key);
  }

  void check_format() const {
    const char* format = view_.format == nullptr ? "B" : view_.format;
    // '<', '=' and '@' all mean native byte order here (see the static_assert on endianness).
    const char* type = format[0] != '\0' && format[1] != '\0' && std::strchr("<=@", format[0]) != nullptr ? format + 1 : format;
    const bool one = type[0] != '\0' && type[1] == '\0';
    const bool words = one && view_.itemsize == sizeof(Key) && std::strchr("QqLl", type[0]) != nullptr;
    const bool bytes = one && view_.itemsize == 1 && std::strchr("Bbc", type[0]) != nullptr;
    if (!words && !bytes)
      throw Invalid("keys must be packed 64-bit integers or bytes in little-endian order, not items of format '" +
                                  std::string(format) + "'");
  }

  nb::object bytes_;
  const void* data_ = nullptr;
  std::size_t size_ = 0;
  Py_buffer view_{};
};

template <typename T>
nb::bytes pack(const std::vector<T>& items) {
  return nb::bytes(reinterpret_cast<const char*>(items.data()), items.size() * sizeof(T));
}

/// Sets the Python exception to a class from p2pkv.errors.
void raise(const char* type, const char* message, const char* hint) {
  const nb::object error = nb::module_::import_("p2pkv.errors").attr(type)(message, "hint"_a = hint);
  PyErr_SetObject(error.type().ptr(), error.ptr());
}

/// Runs f() without the GIL. f must not touch a Python object.
template <typename F>
auto unlocked(F&& f) {
  const nb::gil_scoped_release release;
  return f();
}

/// Returns whether a query has to infer entries. If every node announces all its keys, there are none to infer.
bool infers(const PrefixIndex& index, bool infer) { return infer && index.sampled_nodes() != 0; }

nb::tuple match(const PrefixIndex& index, nb::handle keys, bool beyond, bool infer) {
  const KeysBuffer buffer(keys);
  const auto rows = unlocked([&] {
    return infers(index, infer) ? Holdings(index, buffer.keys()).match(beyond) : index.match(buffer.keys(), beyond);
  });
  return nb::make_tuple(pack(rows), buffer.keys().size());
}

nb::tuple holders(const PrefixIndex& index, nb::handle keys, std::int64_t limit, std::int64_t start, bool infer) {
  const KeysBuffer buffer(keys);
  const auto found = unlocked([&] {
    return infers(index, infer) ? Holdings(index, buffer.keys()).holders(limit, start) : index.holders(buffer.keys(), limit, start);
  });
  return nb::make_tuple(pack(found), buffer.keys().size());
}

std::size_t reach(const PrefixIndex& index, nb::handle keys, bool infer) {
  const KeysBuffer buffer(keys);
  return unlocked([&] { return infers(index, infer) ? Holdings(index, buffer.keys()).reach() : index.reach(buffer.keys()); });
}

nb::bytes contains_any(const PrefixIndex& index, nb::handle keys, bool infer) {
  const KeysBuffer buffer(keys);
  // Filling it in place is safe, because no other thread can see the bytes object before it is returned.
  PyObject* out = PyBytes_FromStringAndSize(nullptr, static_cast<Py_ssize_t>(buffer.keys().size()));
  if (out == nullptr) throw nb::python_error();
  auto result = nb::steal<nb::bytes>(out);
  auto* bytes = reinterpret_cast<unsigned char*>(PyBytes_AsString(out));
  unlocked([&] {
    infers(index, infer) ? Holdings(index, buffer.keys()).contains_any(bytes) : index.contains_any(buffer.keys(), bytes);
  });
  return result;
}

nb::bytes tiers(const PrefixIndex& index, std::int64_t node, nb::handle keys, bool infer) {
  const KeysBuffer buffer(keys);
  // With the search starting at the node, the node is the first holder of every key that it holds.
  const std::vector<std::uint32_t> found = unlocked([&] {
    return infers(index, infer) ? Holdings(index, buffer.keys(), node).holders(1, node) : index.holders(buffer.keys(), 1, node);
  });
  std::string out;
  for (std::size_t run = 0; run < found.size(); run += 2 + found[run + 1]) {
    const bool held = found[run + 1] != 0 && static_cast<std::int64_t>(found[run + 2] >> 8U) == node;
    out.resize(found[run], static_cast<char>(held ? found[run + 2] & 0xFFU : 0));
  }
  return nb::bytes(out.data(), out.size());
}

std::size_t replace(PrefixIndex& index, std::int64_t node, nb::iterable groups) {
  std::vector<std::unique_ptr<KeysBuffer>> buffers;
  std::vector<PrefixIndex::Group> native;
  for (nb::handle group : groups) {
    std::pair<std::int64_t, nb::object> pair;
    if (!nb::try_cast(group, pair)) throw nb::type_error("groups must be pairs of a tier and a buffer of keys");
    const auto& [tier, keys] = pair;
    buffers.push_back(std::make_unique<KeysBuffer>(keys));
    native.emplace_back(tier, buffers.back()->keys());
  }
  return unlocked([&] { return index.replace(node, native); });
}

nb::list presence(const PrefixIndex& index, nb::handle keys, bool infer) {
  const KeysBuffer buffer(keys);
  const auto rows = unlocked([&] {
    return infers(index, infer) ? Holdings(index, buffer.keys()).presence() : index.presence(buffer.keys());
  });
  nb::list out;
  for (const auto& [node, bits] : rows) out.append(nb::make_tuple(node, pack(bits)));
  return out;
}

nb::list snapshot(const PrefixIndex& index, std::int64_t node) {
  const auto by_tier = unlocked([&] { return index.snapshot(node); });
  nb::list out;
  for (std::uint32_t i = 0; i < kTierMax; ++i)
    if (!by_tier[i].empty()) out.append(nb::make_tuple(i + 1, pack(by_tier[i])));
  return out;
}

nb::tuple explain_misses(PrefixIndex& index, nb::handle keys, double now_s) {
  const KeysBuffer buffer(keys);
  const auto fates = unlocked([&] { return index.explain_misses(buffer.keys(), now_s); });
  return nb::make_tuple(fates.counts, fates.evicted_age_s);
}

nb::bytes departures(PrefixIndex& index, nb::handle keys) {
  const KeysBuffer buffer(keys);
  return pack(unlocked([&] { return index.departures(buffer.keys()); }));
}

nb::dict stats(const PrefixIndex& index) {
  const auto stats = unlocked([&] { return index.stats(); });
  nb::dict out;
  out["nodes"] = stats.nodes;
  out["hidden_nodes"] = stats.hidden_nodes;
  out["keys"] = stats.keys;
  out["entries"] = stats.entries;
  out["pages"] = stats.pages;
  out["capacity_keys"] = stats.capacity;
  out["memory_bytes"] = stats.bytes;
  return out;
}

nb::bytes index_keys(std::uint64_t namespace_, nb::sequence hashes) {
  // Borrow the items: under the stable ABI, counting references costs a call each.
  const nb::object items = nb::steal(PySequence_Fast(hashes.ptr(), "block hashes must be a sequence"));
  if (!items.is_valid()) throw nb::python_error();
  const auto item = PyList_Check(items.ptr()) ? PyList_GetItem : PyTuple_GetItem;
  const Py_ssize_t count = Py_SIZE(items.ptr());
  std::vector<Key> out;
  out.reserve(static_cast<std::size_t>(count));
  for (Py_ssize_t i = 0; i < count; ++i) {
    const nb::handle hash = item(items.ptr(), i);
    if (!PyBytes_CheckExact(hash.ptr()) && !PyBytes_Check(hash.ptr())) throw nb::type_error("a block hash must be bytes");
    if (Py_SIZE(hash.ptr()) < static_cast<Py_ssize_t>(sizeof(Key)))
      throw Invalid("a block hash must be at least 8 bytes long");
    out.push_back(index_key(namespace_, {PyBytes_AsString(hash.ptr()), static_cast<std::size_t>(Py_SIZE(hash.ptr()))}));
  }
  return pack(out);
}

/// The value of each hexadecimal digit; 16 for other characters.
constexpr auto kDigits = [] {
  std::array<unsigned char, 256> digits{};
  digits.fill(16);
  for (unsigned char i = 0; i < 10; ++i) digits['0' + i] = i;
  for (unsigned char i = 0; i < 6; ++i) digits['a' + i] = digits['A' + i] = static_cast<unsigned char>(10 + i);
  return digits;
}();

/// Decodes a hexadecimal hash. The result is empty unless the hash is valid and has 8 to 64 bytes.
std::string_view hash_of_hex(nb::handle text, char (&bytes)[64]) {
  Py_ssize_t length;
  const char* text_ = PyUnicode_AsUTF8AndSize(text.ptr(), &length);
  if (text_ == nullptr) {
    PyErr_Clear();  // the string has a lone surrogate
    return {};
  }
  if (length < 16 || length > 128 || length % 2 != 0) return {};
  const auto* at = reinterpret_cast<const unsigned char*>(text_);
  const auto count = static_cast<std::size_t>(length) / 2;
  unsigned all = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const unsigned high = kDigits[at[2 * i]], low = kDigits[at[2 * i + 1]];
    all |= high | low;
    bytes[i] = static_cast<char>(high << 4U | low);
  }
  return {bytes, all < 16 ? count : 0};
}

Invalid no_hash(std::size_t position) {
  return Invalid("a hash is neither 8 to 64 bytes in hexadecimal nor an unsigned 64-bit integer (position=" +
                 std::to_string(position) + ")");
}

/// Converts hexadecimal or integer hashes from an HTTP request to index hashes, for both kinds of namespace.
nb::tuple parse_hashes(nb::sequence hashes) {
  std::vector<Key> digests, others;
  digests.reserve(nb::len(hashes));
  others.reserve(nb::len(hashes));
  for (nb::handle hash : hashes) {
    if (PyLong_CheckExact(hash.ptr())) {
      const Key number = PyLong_AsUnsignedLongLong(hash.ptr());
      if (PyErr_Occurred() != nullptr) {
        PyErr_Clear();
        throw no_hash(digests.size());
      }
      digests.push_back(number);
      others.push_back(index_hash(0, {reinterpret_cast<const char*>(&number), sizeof number}));
      continue;
    }
    char bytes[64];
    const std::string_view whole = PyUnicode_Check(hash.ptr()) ? hash_of_hex(hash, bytes) : std::string_view();
    if (whole.empty()) throw no_hash(digests.size());
    digests.push_back(index_hash(kSpaceOfDigests, whole));
    others.push_back(index_hash(0, whole));
  }
  return nb::make_tuple(pack(digests), pack(others));
}

nb::bytes salted(nb::handle hashes, std::uint64_t namespace_) {
  const KeysBuffer buffer(hashes);
  const std::uint64_t salt = p2pkv::index::mix64(namespace_);
  std::vector<Key> out(buffer.keys().size());
  for (std::size_t i = 0; i < out.size(); ++i) out[i] = buffer.keys()[i] ^ salt;
  return pack(out);
}

nb::tuple split_sample(nb::handle keys, double stride) {
  const KeysBuffer buffer(keys);
  const Sampler sampler(stride);
  std::vector<Key> selected, others;
  for (std::size_t i = 0; i < buffer.keys().size(); ++i) {
    const Key key = buffer.keys()[i];
    (sampler.selects(Sampler::rank_of(key)) ? selected : others).push_back(key);
  }
  return nb::make_tuple(pack(selected), pack(others));
}

/// Implements entries.hpp for the gossip core. Errors become return values, so no exception crosses extensions.
class IndexEntries final : public p2pkv::index::Entries {
 public:
  explicit IndexEntries(PrefixIndex& index) : index_(index) {}

  bool apply(std::uint32_t slot, const void* keys, std::size_t count, std::uint32_t tier) override {
    if (tier != 0 && !index_.admits(count)) return false;
    return within_bounds([&] { index_.apply(slot, Keys(keys, count), tier); });
  }
  bool replace(std::uint32_t slot, const std::vector<p2pkv::index::TierKeys>& groups) override {
    std::size_t wanted = 0;
    for (const auto& group : groups) wanted += group.count;
    if (!index_.admits(wanted - std::min(wanted, index_.count(slot)))) return false;
    return within_bounds([&] {
      std::vector<PrefixIndex::Group> taken;
      taken.reserve(groups.size());
      for (const auto& group : groups) taken.emplace_back(group.tier, Keys(group.keys, group.count));
      index_.replace(slot, taken);
    });
  }
  void remove(std::uint32_t slot) override {
    within_bounds([&] { index_.remove_node(slot); });
  }
  void hide(std::uint32_t slot, bool hidden) override {
    within_bounds([&] { index_.hide(slot, hidden); });
  }
  std::uint64_t checksum(std::uint32_t slot) const override { return index_.checksum(slot); }
  std::size_t count(std::uint32_t slot) const override { return index_.count(slot); }
  void list(std::uint32_t slot, std::vector<std::uint64_t> (&by_tier)[4]) const override {
    auto keys = index_.snapshot(slot);
    for (std::size_t t = 0; t < 4; ++t) by_tier[t] = std::move(keys[t]);
  }

 private:
  template <typename Work>
  static bool within_bounds(Work&& work) {
    try {
      work();
      return true;
    } catch (const std::exception&) {  // IndexFull or bad_alloc; the caller passes only valid slots and tiers
      return false;
    }
  }

  PrefixIndex& index_;
};

nb::object entries(nb::handle self) {
  auto* made = new IndexEntries(*nb::cast<PrefixIndex*>(self));
  return nb::capsule(static_cast<p2pkv::index::Entries*>(made), p2pkv::index::kEntriesCapsule, [](void* p) noexcept {
    delete static_cast<IndexEntries*>(static_cast<p2pkv::index::Entries*>(p));
  });
}

nb::list publish(Pending& pending, double now, std::size_t room, std::size_t most) {
  nb::list batches;
  for (const auto& [checksum, keys] : pending.publish(now, room, std::max<std::size_t>(1, most))) {
    std::size_t end = keys.size();
    while (keys[end - 1].empty()) --end;  // no batch is empty
    nb::list by_tier;
    for (std::size_t tier = 0; tier < end; ++tier) by_tier.append(nb::bytes(keys[tier].data(), keys[tier].size()));
    batches.append(nb::make_tuple(checksum, by_tier));
  }
  return batches;
}

}  // namespace

void bind_prompts(nb::module_& m);  // bind_prompts.cpp

NB_MODULE(_core, m) {
  nb::set_leak_warnings(false);  // objects that live until the process exits are not leaks
  nb::register_exception_translator([](const std::exception_ptr& thrown, void*) {
    try {
      std::rethrow_exception(thrown);
    } catch (const Invalid& error) {
      raise("InvalidArgument", error.what(), "");
    } catch (const IndexFull& error) {
      raise("OutOfSpace", error.what(), "Split the cell, or use larger blocks.");
    }
  });

  nb::class_<PrefixIndex>(m, "PrefixIndex")
      .def(nb::init<std::int64_t, std::int64_t, std::size_t>(), "max_nodes"_a, "max_entries"_a, "budget_bytes"_a = 0)
      .def(
          "apply",
          [](PrefixIndex& index, std::int64_t node, nb::handle keys, std::int64_t tier) {
            const KeysBuffer buffer(keys);
            return unlocked([&] { return index.apply(node, buffer.keys(), tier); });
          },
          "node"_a, "keys"_a, "tier"_a)
      .def("replace", replace, "node"_a, "groups"_a)
      .def("remove_node", &PrefixIndex::remove_node, "node"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("hide", &PrefixIndex::hide, "node"_a, "hidden"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("set_sampling", &PrefixIndex::set_sampling, "node"_a, "stride"_a, "fastest_tier"_a,
           nb::call_guard<nb::gil_scoped_release>())
      .def("packed_match", match, "keys"_a, "beyond"_a = false, "infer"_a = false)
      .def("packed_holders", holders, "keys"_a, "limit"_a, "start"_a, "infer"_a = false)
      .def("contains_any", contains_any, "keys"_a, "infer"_a = false)
      .def("tiers", tiers, "node"_a, "keys"_a, "infer"_a = false)
      .def("reach", reach, "keys"_a, "infer"_a = false)
      .def("packed_presence", presence, "keys"_a, "infer"_a = false)
      .def("packed_snapshot", snapshot, "node"_a)
      .def("checksum", &PrefixIndex::checksum, "node"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("count", &PrefixIndex::count, "node"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("count_by_tier", &PrefixIndex::count_by_tier, "node"_a, nb::call_guard<nb::gil_scoped_release>())
      .def_prop_ro("sampled_nodes", &PrefixIndex::sampled_nodes)
      .def_prop_ro("top", &PrefixIndex::top, nb::call_guard<nb::gil_scoped_release>())
      .def("keep_history", &PrefixIndex::keep_history, "records"_a, "ages_s"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("advance_history", &PrefixIndex::advance_history, "now_s"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("explain_misses", explain_misses, "keys"_a, "now_s"_a)
      .def("departures", departures, "keys"_a)
      .def("sizes", stats)
      .def_prop_ro("entries", entries);

  nb::class_<Pending>(m, "Pending")
      .def(nb::init<PrefixIndex&>(), "sets"_a, nb::keep_alive<1, 2>())
      .def("record",
           [](Pending& pending, nb::handle keys, std::uint32_t tier, double due) { pending.record(KeysBuffer(keys).keys(), tier, due); },
           "keys"_a, "tier"_a, "due"_a)
      .def("publish", publish, "now"_a, "room"_a, "most"_a)
      .def("restart", [](Pending& pending, nb::handle before) { pending.restart(KeysBuffer(before).keys()); }, "before"_a)
      .def_prop_ro("queued", &Pending::queued)
      .def("__len__", &Pending::size);

  nb::class_<KeyTags>(m, "KeyTags")
      .def(nb::init<>())
      .def("assign", [](KeyTags& tags, nb::handle keys, KeyTags::Tag tag) { return tags.assign(KeysBuffer(keys).keys(), tag); })
      .def("discard", [](KeyTags& tags, nb::handle keys, KeyTags::Tag only) { return tags.discard(KeysBuffer(keys).keys(), only); })
      .def("runs", [](const KeyTags& tags, nb::handle keys) { return tags.runs(KeysBuffer(keys).keys()); })
      .def("has",
           [](const KeyTags& tags, nb::handle keys) {
             const std::string flags = tags.has(KeysBuffer(keys).keys());
             return nb::bytes(flags.data(), flags.size());
           })
      .def("get", &KeyTags::get)
      .def("__len__", &KeyTags::size);

  m.def("parse_hashes", parse_hashes, "hashes"_a);
  m.def("split_sample", split_sample, "keys"_a, "stride"_a);
  m.def("salted", salted, "hashes"_a, "namespace"_a);
  m.def("index_keys", index_keys, "namespace"_a, "hashes"_a);
  m.def("mix64", &p2pkv::index::mix64, "x"_a);
  bind_prompts(m);
}
