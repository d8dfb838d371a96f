#include "contacts.hpp"

#include <algorithm>
#include <charconv>

#include "messages.hpp"

namespace p2pkv::gossip {
namespace {

/// Returns whether text is a well-formed host:port. Addresses come from peers, and are later dialed and logged.
bool is_address(std::string_view text) {
  const std::size_t colon = text.rfind(':');
  if (colon == std::string_view::npos || colon == 0 || text.size() > kAddressBytesMax) return false;
  std::uint16_t port = 0;
  const char* const end = text.data() + text.size();
  const auto [parsed, error] = std::from_chars(text.data() + colon + 1, end, port);
  return error == std::errc() && parsed == end && port != 0 &&
         std::all_of(text.begin(), text.end(), [](unsigned char c) { return c > ' '; });
}

}  // namespace

ContactId Contacts::find(std::string_view address) const {
  const auto found = by_address_.find(std::string(address));
  return found == by_address_.end() ? kNoContact : found->second;
}

ContactId Contacts::learn(double now, std::string_view address) {
  if (const ContactId known = find(address); known != kNoContact) return known;
  if (by_address_.size() >= capacity_ || !is_address(address)) return kNoContact;
  ContactId id = static_cast<ContactId>(all_.size());
  if (free_.empty()) {
    all_.emplace_back();
  } else {
    id = free_.back();
    free_.pop_back();
  }
  all_[id] = Contact{};
  all_[id].address = address;
  all_[id].added = all_[id].next_at = now;
  by_address_.emplace(address, id);
  return id;
}

void Contacts::forget(ContactId id) {
  by_address_.erase(all_[id].address);
  all_[id] = Contact{};
  free_.push_back(id);
}

}  // namespace p2pkv::gossip
