#include "messages.hpp"

namespace p2pkv::gossip {

Payload encode(const Delta& delta) {
  Writer out;
  out(Type::kDelta, delta);
  return out.done();
}

Payload with_tips(const Payload& delta, const Tip* tips, std::size_t count, std::uint16_t load) {
  Writer out;
  out.raw(delta->data(), delta->size());
  out(static_cast<std::uint8_t>(count));
  for (std::size_t i = 0; i < count; ++i) out(tips[i].owner, tips[i].seq);
  out(load);
  return out.done();
}

bool decode_body(std::string_view body, Delta& out) {
  Reader in(body);
  in(out);
  out.body = body;
  return in.ended();
}

bool decode(std::string_view bytes, Delta& out) {
  if (type_of(bytes) != Type::kDelta) return false;
  Reader in(bytes.substr(1));
  in(out);
  out.body = bytes.substr(1, bytes.size() - 1 - in.left().size());
  if (in.failed() || in.left().empty()) return !in.failed();  // a retransmitted delta has no tips or load
  std::uint8_t count = 0;
  in(count);
  if (count > kTipsPerDelta) return false;
  out.tip_count = count;
  for (std::size_t i = 0; i < count; ++i) in(out.tips[i].owner, out.tips[i].seq);
  in(out.load.emplace());
  return in.ended();
}

Payload encode_relay(const Incarnation& owner, std::string_view body) {
  Writer out;
  out(Type::kRelay, owner);
  out.raw(body.data(), body.size());
  return out.done();
}

bool decode(std::string_view bytes, Relay& out) {
  if (type_of(bytes) != Type::kRelay) return false;
  Reader in(bytes.substr(1));
  in(out.owner);
  return !in.failed() && decode_body(in.left(), out.delta) && out.delta.keys.count() > 0;
}

}  // namespace p2pkv::gossip
