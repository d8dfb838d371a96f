// The gossip protocol's messages and their encoding. docs/protocol.md specifies the bytes.
//
// A frame is one sealed datagram, and may be lost, duplicated or reordered. A message travels over TCP, and may be lost
// with its connection. Both start with a type byte. Decoding is strict and rejects anything malformed. Views in a decoded
// message point into the input bytes.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "bytes.hpp"
#include "incarnation.hpp"

namespace p2pkv::gossip {

/// The protocol version of all releases. HELLO carries a version range, and a peer without a common version is rejected.
inline constexpr std::uint8_t kProtocol = 4;

/// Maximum frame payload in bytes. Sealed, it is 1,400 bytes, which fits common MTUs, including those of tunnels.
inline constexpr std::size_t kFrameBytesMax = 1'350;
/// Bytes that sealing adds to a frame for the header and tag (p2pkv/gossip/auth/sealed.py).
inline constexpr std::size_t kSealBytes = 50;
inline constexpr std::size_t kHelloBytes = 20;  // without its address and card
inline constexpr std::size_t kKeysPerDelta = 156;
inline constexpr std::size_t kTipsPerDelta = 6;
inline constexpr std::size_t kTiers = 5;  // GONE, HBM, DRAM, SSD, SHARED
inline constexpr std::size_t kAddressBytesMax = 255;
inline constexpr std::size_t kCardBytesMax = 1U << 20U;
inline constexpr std::size_t kPartKeys = 16'384;
inline constexpr std::size_t kPartsMax = 1U << 16U;

enum class Type : std::uint8_t {
  kDelta = 1, kHello = 2, kNack = 3, kRelay = 4, kLeave = 5, kStale = 6,          // frames
  kDigest = 16, kWant = 17, kSnapshot = 18, kWanted = 19, kCardWant = 20, kCard = 21,  // messages
};

/// Returns a message's type from its first byte.
inline Type type_of(std::string_view bytes) { return bytes.empty() ? Type{} : static_cast<Type>(bytes[0]); }

struct KeyView {
  const char* data = nullptr;  // packed u64
  std::size_t count = 0;
};
/// Keys grouped by tier. Encoded as one `Count` per tier, followed by all the keys.
template <typename Count, std::size_t kMax>
struct KeysByTier : std::array<KeyView, kTiers> {
  std::size_t count() const {
    std::size_t all = 0;
    for (const auto& group : *this) all += group.count;
    return all;
  }
  static void fields(Writer& out, const KeysByTier& keys) {
    for (const auto& group : keys) out(static_cast<Count>(group.count));
    for (const auto& group : keys) out.raw(group.data, group.count * sizeof(std::uint64_t));
  }
  static void fields(Reader& in, KeysByTier& keys) {
    for (auto& group : keys) {
      Count count = 0;
      in(count);
      group.count = count;
    }
    if (keys.count() > kMax) in.fail();
    for (auto& group : keys) group.data = in.raw(group.count * sizeof(std::uint64_t));
  }
};

/// A second-hand report of how far an owner's log has advanced. It can trigger a repair, but is never trusted.
struct Tip {
  std::uint32_t owner;  // tip_tag() of its node id
  std::uint32_t seq;    // the low 32 bits of the sequence number
};

/// The next batch of changes in the sender's own log. Without keys it is a heartbeat that repeats the log's position.
struct Delta {
  std::uint64_t seq = 0;
  std::uint64_t checksum = 0;   // of the owner's set after this batch
  std::uint32_t card = 0;       // version of the sender's metadata
  KeysByTier<std::uint16_t, kKeysPerDelta> keys{};
  std::array<Tip, kTipsPerDelta> tips{};
  std::size_t tip_count = 0;
  std::optional<std::uint16_t> load{};  // MiB that the sender is serving to peers, capped at 65535
  std::string_view body{};      // the encoded delta without type, tips and load, as a RELAY carries it

  static void fields(auto& io, auto& delta) { io(delta.seq, delta.checksum, delta.card, delta.keys); }
};

/// A membership handshake frame. `echo` repeats the recipient's instance, which proves that the frame is not a replay.
struct Hello {
  std::uint8_t protocol_min = kProtocol;
  std::uint8_t protocol_max = kProtocol;
  bool ask = false;    // requests a reply: the sender has not been acknowledged by the recipient yet
  bool known = false;  // the sender has admitted the recipient's incarnation
  std::uint64_t echo = 0;  // 0 if the recipient's instance is unknown
  std::uint32_t card_number = 0;  // 0: `card` is minimal because the full metadata exceeds a frame; request it with CARD_WANT
  Text<std::uint8_t> address;  // host:port; the host may be a wildcard
  Text<std::uint16_t> card;    // node metadata, opaque to the core

  static constexpr Type kType = Type::kHello;
  static void fields(auto& io, auto& hello) {
    io(hello.protocol_min, hello.protocol_max);
    io.flags(hello.ask, hello.known);
    io(hello.echo, hello.card_number, hello.address, hello.card);
  }
};

/// A request to retransmit deltas from..to of an owner's log, sent to the owner or to any member that may have them.
struct Nack {
  Incarnation owner;
  std::uint64_t from = 0, to = 0;

  static constexpr Type kType = Type::kNack;
  static void fields(auto& io, auto& nack) { io(nack.owner, nack.from, nack.to); }
  bool valid() const { return from <= to; }
};

/// A delta of another node's log, retransmitted in reply to a NACK.
struct Relay {
  Incarnation owner;
  Delta delta;
};

struct Stale {
  std::uint64_t to = 0;  // instance of the stale incarnation that receives this frame
  std::uint32_t epoch = 0;
  std::uint64_t instance = 0;
  std::uint32_t age_ms = 0;  // time since the sender last heard from the newer incarnation

  static constexpr Type kType = Type::kStale;
  static void fields(auto& io, auto& stale) { io(stale.to, stale.epoch, stale.instance, stale.age_ms); }
};

struct DigestEntry {
  Incarnation incarnation;
  std::uint64_t seq = 0;
  std::uint32_t age_ms = 0;
  Text<std::uint8_t> address;

  static void fields(auto& io, auto& entry) { io(entry.incarnation, entry.seq, entry.age_ms, entry.address); }
};

struct Digest {
  bool ask = false;  // requests the recipient's digest in reply
  std::vector<DigestEntry> entries;

  static constexpr Type kType = Type::kDigest;
  static void fields(auto& io, auto& digest) {
    bool unused = false;
    io.flags(digest.ask, unused);
    io(digest.entries);
  }
};

struct Wanted {
  Incarnation owner;
  std::uint64_t have = 0;  // the requester's sequence number; older snapshots are useless to it

  static void fields(auto& io, auto& wanted) { io(wanted.owner, wanted.have); }
};

/// A request for snapshots of the listed owners' sets. The reply is SNAPSHOT messages, then WANTED with the same id.
struct Want {
  std::uint32_t id = 0;
  std::vector<Wanted> owners;

  static constexpr Type kType = Type::kWant;
  static void fields(auto& io, auto& want) { io(want.id, want.owners); }
};

struct WantEnd {
  std::uint32_t id = 0;

  static constexpr Type kType = Type::kWanted;
  static void fields(auto& io, auto& end) { io(end.id); }
};

/// One part of an owner's set at (incarnation, seq). `checksum` covers the whole set.
struct Snapshot {
  Incarnation owner;
  std::uint64_t seq = 0, checksum = 0;
  std::uint32_t part = 0, parts = 1;
  KeysByTier<std::uint32_t, kPartKeys> keys{};  // none in tier 0

  static constexpr Type kType = Type::kSnapshot;
  static void fields(auto& io, auto& part) { io(part.owner, part.seq, part.checksum, part.part, part.parts, part.keys); }
  bool valid() const { return keys[0].count == 0 && part < parts && parts <= kPartsMax; }
};

struct CardMessage {
  std::uint32_t number = 0;
  Text<std::uint32_t> card;

  static constexpr Type kType = Type::kCard;
  static void fields(auto& io, auto& message) { io(message.number, message.card); }
  bool valid() const { return card.size() <= kCardBytesMax; }
};

/// Encodes a message that consists only of its type byte.
inline Payload encode(Type type) { return std::make_shared<const std::string>(1, static_cast<char>(type)); }

template <typename Message>
Payload encode(const Message& message) {
  Writer out;
  out(Message::kType, message);
  return out.done();
}

template <typename Message>
bool decode(std::string_view bytes, Message& out) {
  if (type_of(bytes) != Message::kType) return false;
  Reader in(bytes.substr(1));
  in(out);
  if constexpr (requires { out.valid(); })
    if (!in.failed() && !out.valid()) return false;
  return Message::kType == Type::kHello ? !in.failed() : in.ended();  // later versions may append fields to HELLO
}

// A delta is encoded without tips and load, and kept in that form for retransmission. with_tips() appends them.
Payload encode(const Delta& delta);
Payload with_tips(const Payload& delta, const Tip* tips, std::size_t count, std::uint16_t load);
Payload encode_relay(const Incarnation& owner, std::string_view body);

bool decode(std::string_view bytes, Delta& out);
bool decode(std::string_view bytes, Relay& out);
/// Decodes a delta without its type byte, tips and load, as replicas keep it and RELAY carries it.
bool decode_body(std::string_view body, Delta& out);

}  // namespace p2pkv::gossip
