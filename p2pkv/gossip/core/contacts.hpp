// A bounded table of addresses to send HELLO to: seeds, addresses reported by members, and former members' addresses.
// A contact says nothing about whether a node is alive. Performs no I/O.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

namespace p2pkv::gossip {

using ContactId = std::uint32_t;
inline constexpr ContactId kNoContact = ~ContactId{0};

struct Contact {
  std::string address;      // empty if the entry is free
  double added = 0;         // when it was added or last answered
  double next_at = 0;       // when the next HELLO is due
  double sent_at = -1e9;    // when the last HELLO was sent
  double own_until = 0;     // until then it is treated as this node's own address
  std::uint32_t slot = 0;   // slot of the member at this address, or 0
  std::uint32_t sources = 0;  // bit mask of the discovery sources that list it; 0 if learned through gossip
  std::uint32_t failures = 0;
  bool answered = false;    // a node has answered from this address before
};

class Contacts {
 public:
  explicit Contacts(std::size_t capacity) : capacity_(capacity) {}

  /// Returns the contact for an address, adding it if necessary. kNoContact if the table is full or the address invalid.
  ContactId learn(double now, std::string_view address);
  ContactId find(std::string_view address) const;
  void forget(ContactId id);
  Contact& operator[](ContactId id) { return all_[id]; }
  const Contact& operator[](ContactId id) const { return all_[id]; }
  std::size_t size() const { return by_address_.size(); }
  std::size_t end() const { return all_.size(); }

 private:
  std::size_t capacity_;
  std::vector<Contact> all_;
  std::vector<ContactId> free_;
  std::unordered_map<std::string, ContactId> by_address_;
};

}  // namespace p2pkv::gossip
