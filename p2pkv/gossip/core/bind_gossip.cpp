// Python bindings for the gossip core. p2pkv/gossip/_gossip.pyi documents the interface.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include "bindings.hpp"
#include "gossip.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace p2pkv;
using gossip::Gossip;
using gossip::Payload;

namespace {

/// An incarnation as Python passes it: node id, epoch, instance.
using IncarnationTuple = std::tuple<std::uint64_t, std::uint32_t, std::uint64_t>;

/// Names of gossip::Event::Kind.
constexpr const char* kEvents[] = {"met",    "renewed", "shown", "hidden",  "left",
                                   "purged", "card",    "renew", "warning", "error"};

gossip::Incarnation incarnation_of(const IncarnationTuple& in) { return {std::get<0>(in), std::get<1>(in), std::get<2>(in)}; }
std::string text_of(const nb::bytes& bytes) { return {bytes.c_str(), bytes.size()}; }
Payload payload_of(const nb::bytes& bytes) { return std::make_shared<const std::string>(text_of(bytes)); }
nb::bytes bytes_of(const std::string& text) { return nb::bytes(text.data(), text.size()); }

index::Entries& entries_of(const nb::capsule& capsule) {
  void* found = PyCapsule_GetPointer(capsule.ptr(), index::kEntriesCapsule);
  if (found == nullptr) throw nb::python_error();
  return *static_cast<index::Entries*>(found);
}

/// Returns the fields of p2pkv.gossip.cell.Member for a slot, or None for slot 0.
nb::object member_tuple(const Gossip& core, std::uint32_t slot) {
  if (slot == 0) return nb::none();
  const gossip::Member& member = *core.member_at(slot);
  return nb::make_tuple(member.incarnation.node, member.incarnation.epoch, member.incarnation.instance, slot,
                        static_cast<int>(member.state), member.last_heard, core.address_of(member.contact),
                        bytes_of(member.card), member.card_number, member.replica.seq(),
                        member.has_rtt ? member.rtt_s : -1.0);
}

void publish(Gossip& core, std::uint64_t seq, std::uint64_t checksum, const std::vector<nb::bytes>& by_tier) {
  std::array<std::vector<std::uint64_t>, gossip::kTiers> keys;
  std::size_t all = 0;
  if (by_tier.size() > gossip::kTiers) throw nb::value_error("too many tiers");
  for (std::size_t t = 0; t < by_tier.size(); ++t) {
    if (by_tier[t].size() % 8 != 0) throw nb::value_error("keys must be a multiple of 8 bytes long");
    keys[t].resize(by_tier[t].size() / 8);
    std::memcpy(keys[t].data(), by_tier[t].c_str(), by_tier[t].size());
    all += keys[t].size();
  }
  if (all > gossip::kKeysPerDelta) throw nb::value_error("too many keys for a delta");
  core.publish(seq, checksum, keys);
}

/// Returns and clears the core's pending frames, messages and events.
nb::tuple take(Gossip& core) {
  nb::list frames, messages, events;
  nb::list addresses;  // the frames of a broadcast share one list
  const std::vector<gossip::ContactId>* listed = nullptr;
  for (const auto& frame : core.frames) {
    if (frame.to.get() != listed) {
      listed = frame.to.get();
      addresses = nb::list();
      for (const gossip::ContactId id : *listed) addresses.append(core.address_of(id));
    }
    frames.append(nb::make_tuple(bytes_of(*frame.payload), addresses));
  }
  for (const auto& message : core.messages)
    messages.append(nb::make_tuple(bytes_of(*message.payload), core.address_of(message.to)));
  for (const auto& event : core.events)
    events.append(nb::make_tuple(kEvents[static_cast<int>(event.kind)], event.node, event.slot, event.number, event.text));
  core.frames.clear();
  core.messages.clear();
  core.events.clear();
  return nb::make_tuple(frames, messages, events);
}

}  // namespace

gossip::Settings gossip_settings(const nb::dict& given) {
  gossip::Settings settings;
  for (auto [key, value] : given) {
    const auto name = nb::cast<std::string>(key);
    bool known = false;
#define X(field) \
  if (name == #field) known = true, settings.field = nb::cast<decltype(settings.field)>(value);
    P2PKV_GOSSIP_SETTINGS(X)
#undef X
    if (!known) throw nb::value_error(("no such setting: " + name).c_str());
  }
  return settings;
}

nb::dict gossip_counts(const gossip::Counts& counts) {
  nb::dict out;
#define X(name) out[#name] = counts.name;
  P2PKV_GOSSIP_COUNTS(X)
#undef X
  return out;
}

NB_MODULE(_gossip, m) {
  nb::set_leak_warnings(false);
  nb::class_<gossip::ReplayWindow>(m, "ReplayWindow")
      .def(nb::init<>())
      .def("fresh", &gossip::ReplayWindow::fresh, "counter"_a)
      .def("use", &gossip::ReplayWindow::use, "counter"_a)
      .def_ro_static("FRAMES", &gossip::ReplayWindow::kFrames);

  nb::class_<Gossip>(m, "Gossip")
      .def("__init__",
           [](Gossip* self, const nb::dict& settings, const IncarnationTuple& own, nb::capsule others_sets, nb::capsule own_set,
              std::uint64_t seed) {
             new (self) Gossip(gossip_settings(settings), incarnation_of(own), entries_of(others_sets),
                               entries_of(own_set), seed);
           },
           "settings"_a, "incarnation"_a, "entries"_a, "own"_a, "seed"_a, nb::keep_alive<1, 4>(), nb::keep_alive<1, 5>())
      .def("start", &Gossip::start, "now"_a, "address"_a)
      .def("set_card", [](Gossip& self, double now, std::uint32_t number, const nb::bytes& card, const nb::bytes& bare) {
             self.set_card(now, number, text_of(card), text_of(bare));
           }, "now"_a, "number"_a, "card"_a, "bare"_a = nb::bytes("", 0))
      .def("set_load", &Gossip::set_load, "mib"_a)
      .def("load_of", &Gossip::load_of, "node"_a, "now"_a)
      .def("on_seeds", &Gossip::on_seeds, "now"_a, "source"_a, "addresses"_a)
      .def("on_frame", [](Gossip& self, double now, const IncarnationTuple& from, std::string_view source, const nb::bytes& payload) {
             self.on_frame(now, incarnation_of(from), source, payload_of(payload));
           }, "now"_a, "sender"_a, "source"_a, "payload"_a)
      .def("on_message", [](Gossip& self, double now, const IncarnationTuple& from, const nb::bytes& payload) {
             self.on_message(now, incarnation_of(from), payload_of(payload));
           }, "now"_a, "sender"_a, "payload"_a)
      .def("on_lost", &Gossip::on_lost, "now"_a, "node"_a)
      .def("publish", publish, "seq"_a, "checksum"_a, "keys_by_tier"_a)
      .def("on_timer", &Gossip::on_timer, "now"_a)
      .def("leave", &Gossip::leave, "now"_a)
      .def("on_refused", [](Gossip& self, double now, const IncarnationTuple& peer, std::string_view source) {
             self.on_frame(now, incarnation_of(peer), source, gossip::encode(gossip::Type::kLeave));
           }, "now"_a, "peer"_a, "source"_a)
      .def("restart", [](Gossip& self, double now, const IncarnationTuple& own) { self.restart(now, incarnation_of(own)); },
           "now"_a, "incarnation"_a)
      .def_prop_ro("next_timer", &Gossip::next_timer)
      .def("flush_due", &Gossip::flush_due, "now"_a)
      .def("take", take)
      .def_prop_ro("pending", [](const Gossip& self) {
             return !self.frames.empty() || !self.messages.empty() || !self.events.empty();
           })
      .def("member", [](const Gossip& self, std::uint64_t node) { return member_tuple(self, self.slot_of(node)); }, "node"_a)
      .def("members", [](const Gossip& self) {
             nb::list out;
             for (const std::uint32_t slot : self.slots()) out.append(member_tuple(self, slot));
             return out;
           })
      .def("slot_of", &Gossip::slot_of, "node"_a)
      .def("node_at", [](const Gossip& self, std::uint32_t slot) {
             const gossip::Member* member = self.member_at(slot);
             return member == nullptr ? std::uint64_t{0} : member->incarnation.node;
           }, "slot"_a)
      .def_prop_ro("alive", &Gossip::alive)
      .def("unmet", &Gossip::unmet, "now"_a)
      .def_prop_ro("contacts", &Gossip::contacts)
      .def_prop_ro("flush_s", &Gossip::flush_s)
      .def_prop_ro("counts", [](const Gossip& self) { return gossip_counts(self.counts); });

  bind_simulation(m);
}
