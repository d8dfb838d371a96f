#include "replica.hpp"

#include <algorithm>
#include <cstring>

#include "../../index/core/keys.hpp"

namespace p2pkv::gossip {

Hole Replica::hole(std::uint64_t known) const {
  std::uint64_t next = seq_ + 1;
  for (const auto& item : held_) {
    if (item.first > next) return {next, item.first - 1};
    next = item.first + 1;
  }
  return {next, std::max(known, announced_seq_)};
}

Outcome Replica::receive(const Delta& delta, const Payload& holder, bool direct) {
  Outcome out;
  owner_seen_ |= direct;
  if (delta.seq < seq_) return out;
  if (delta.seq == seq_) {
    if (direct && !diverged_) {
      if (delta.seq >= announced_seq_) {
        announced_seq_ = delta.seq;
        announced_checksum_ = delta.checksum;
      }
      compare(delta.checksum, out);
    }
    return out;
  }
  if (direct && delta.seq > announced_seq_) {
    announced_seq_ = delta.seq;
    announced_checksum_ = delta.checksum;
    if (assembly_ && assembly_->missing == 0 && assembly_->seq <= announced_seq_) {
      finish(out);
      if (delta.seq <= seq_) return out;
    }
  }
  if (delta.keys.count() == 0) {
    if (!diverged_ && !held_.empty()) advance(out);  // this heartbeat may confirm buffered relayed deltas
    return out;
  }
  if (direct && !diverged_ && delta.seq == seq_ + 1) {
    if (apply(delta, holder, out)) compare(delta.checksum, out);
    held_.erase(delta.seq);
    if (!held_.empty() && !diverged_) advance(out);
    return out;
  }
  auto [at, added] = held_.try_emplace(delta.seq, Held{holder, delta.body, direct});
  if (!added && direct) at->second = Held{holder, delta.body, true};
  while (held_.size() > kHeldMax) held_.erase(held_.begin());  // a snapshot will cover the dropped deltas
  if (!diverged_) advance(out);
  return out;
}

bool Replica::apply(const Delta& delta, const Payload& holder, Outcome& out) {
  for (std::uint32_t tier = 0; tier < kTiers; ++tier)
    if (const auto& group = delta.keys[tier]; group.count != 0 && !entries_.apply(slot_, group.data, group.count, tier))
      out.full = true;
  if (entries_.count(slot_) > entries_max_) out.refused = out.full = true;
  seq_ = delta.seq;
  verified_ = false;
  out.advanced = true;
  if (out.full) {
    diverged_ = out.diverged = true;
    return false;
  }
  if (tail_.size() == kTail) tail_.erase(tail_.begin());
  tail_.push_back({seq_, holder, delta.body});
  if (assembly_ && assembly_->seq <= seq_) assembly_.reset();  // the deltas have made the snapshot obsolete
  return true;
}

void Replica::compare(std::uint64_t checksum, Outcome& out) {
  if (entries_.checksum(slot_) == checksum) {
    verified_ = out.verified = true;
  } else {
    diverged_ = out.diverged = true;
    verified_ = false;
  }
}

/// Applies buffered deltas up to the last consecutive one that the owner has confirmed (rule 2).
void Replica::advance(Outcome& out) {
  std::uint64_t next = seq_ + 1, until = 0;
  for (const auto& [seq, item] : held_) {
    if (seq != next++) break;
    if (item.direct || seq == announced_seq_) until = seq;
  }
  while (seq_ < until && !diverged_) {
    auto item = held_.extract(held_.begin()).mapped();
    Delta delta;
    if (!decode_body(item.body, delta) || !apply(delta, item.holder, out)) break;
    if (seq_ == announced_seq_)
      compare(announced_checksum_, out);
    else if (item.direct)
      compare(delta.checksum, out);
  }
}

void Replica::drop_held() {
  while (!held_.empty() && held_.begin()->first <= seq_) held_.erase(held_.begin());
}

Outcome Replica::install(const Snapshot& part, const Payload& holder) {
  Outcome out;
  if (part.seq < seq_ || (part.seq == seq_ && verified())) return out;
  if (!assembly_ || assembly_->seq != part.seq || assembly_->checksum != part.checksum ||
      assembly_->received.size() != part.parts) {
    if (assembly_ && part.seq < assembly_->seq) return out;  // a late part of an older snapshot
    assembly_ = std::make_unique<Assembly>();
    assembly_->seq = part.seq;
    assembly_->checksum = part.checksum;
    assembly_->received.assign(part.parts, false);
    assembly_->missing = part.parts;
  }
  Assembly& assembly = *assembly_;
  if (assembly.received[part.part]) return out;
  assembly.received[part.part] = true;
  --assembly.missing;
  assembly.holders.push_back(holder);
  for (std::uint32_t tier = 1; tier < kTiers; ++tier) {
    const auto& group = part.keys[tier];
    if (group.count == 0) continue;
    assembly.groups.push_back({tier, group.data, group.count});
    assembly.keys += group.count;
    const index::Keys keys(group.data, group.count);
    for (std::size_t i = 0; i < group.count; ++i) assembly.sum ^= index::entry_checksum(keys[i], tier);
  }
  if (assembly.keys > entries_max_) {
    assembly_.reset();
    out.refused = true;
    return out;
  }
  if (assembly.missing != 0) return out;
  if (assembly.seq > announced_seq_ && verified() && entries_.count(slot_) != 0) return out;  // keep verified entries until the owner confirms
  finish(out);
  return out;
}

/// Verifies a fully assembled snapshot and replaces the replica's entries with it.
void Replica::finish(Outcome& out) {
  const auto whole = std::move(assembly_);
  if (whole->sum != whole->checksum || (whole->seq == announced_seq_ && whole->checksum != announced_checksum_)) {
    out.refused = true;
    return;
  }
  if (!entries_.replace(slot_, whole->groups)) {
    out.full = out.diverged = diverged_ = true;
    return;
  }
  seq_ = whole->seq;
  tail_.clear();
  out.advanced = true;
  diverged_ = out.diverged = entries_.checksum(slot_) != whole->checksum;  // differs if the snapshot repeats a key
  verified_ = out.verified = !diverged_ && seq_ == announced_seq_;
  if (diverged_) return;
  drop_held();
  advance(out);
}

std::string_view Replica::tail(std::uint64_t seq) const {
  for (const auto& kept : tail_)
    if (kept.seq == seq) return kept.body;
  return {};
}

}  // namespace p2pkv::gossip
