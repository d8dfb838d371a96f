#include "key_table.hpp"

namespace p2pkv::index {

KeyTable::KeyTable(const Pages& pages, std::uint64_t seed) : pages_(pages), seed_(seed) { lines_.reserve(kFirstBuckets); }

Position KeyTable::find(Key key) const {
  const std::uint64_t hash = hash_of(key);
  const std::uint16_t tag = tag_of(hash);
  for (const Line* line = &lines_[bucket_of(hash)];; line = &overflow_[line->next - 1]) {
    for (std::uint32_t place = 0; place < line->count; ++place)
      if (line->tags[place] == tag && pages_.key(line->positions[place]) == key) return line->positions[place];
    if (line->next == 0) return kNowhere;
  }
}

KeyTable::Spot KeyTable::spot_of(Key key, Position position) {
  for (Line* line = &lines_[bucket_of(hash_of(key))];; line = &overflow(line->next))
    for (std::uint32_t place = 0; place < line->count; ++place)
      if (line->positions[place] == position) return {line, place};
}

void KeyTable::reserve(std::size_t more) {
  lines_.reserve(buckets_ + more + 1);
  overflow_.reserve(overflow_top_ + more + 1);
}

void KeyTable::insert(Key key, Position position) {
  const std::uint64_t hash = hash_of(key);
  put(bucket_of(hash), tag_of(hash), position);
  if (++keys_ <= kFull * buckets_) return;
  const std::size_t split = buckets_ - base_buckets_;
  resize(buckets_ + 1);
  redistribute(split);
}

void KeyTable::erase(Key key, Position position) {
  const Spot erased = spot_of(key, position);
  Line* before = nullptr;
  Line* last = &lines_[bucket_of(hash_of(key))];
  while (last->next != 0) {
    before = last;
    last = &overflow(last->next);
  }
  // Fill the gap with the bucket's last key, so that only the last line has free places.
  --last->count;
  erased.line->tags[erased.place] = last->tags[last->count];
  erased.line->positions[erased.place] = last->positions[last->count];
  if (last->count == 0 && before != nullptr) {
    free_line(before->next);
    before->next = 0;
  }
  const bool line_left = free_ != 0 || overflow_top_ < overflow_.ready();
  if (--keys_ >= kSparse * buckets_ || buckets_ == kFirstBuckets || !line_left) return;
  resize(buckets_ - 1);
  redistribute(buckets_);
}

void KeyTable::move(Key key, Position from, Position to) {
  const Spot moved = spot_of(key, from);
  moved.line->positions[moved.place] = to;
}

void KeyTable::resize(std::size_t buckets) {
  buckets_ = buckets;
  base_buckets_ = std::bit_floor(buckets);
}

/// Redistributes a bucket's keys after a resize. Needs at most one more overflow line than it frees.
void KeyTable::redistribute(std::size_t bucket) {
  Line line = lines_[bucket];
  lines_[bucket] = Line{};
  while (true) {
    for (std::uint32_t place = 0; place < line.count; ++place) {
      const Position position = line.positions[place];
      put(bucket_of(hash_of(pages_.key(position))), line.tags[place], position);
    }
    const std::uint32_t next = line.next;
    if (next == 0) return;
    line = overflow(next);
    free_line(next);
  }
}

void KeyTable::put(std::size_t bucket, std::uint16_t tag, Position position) {
  Line* line = &lines_[bucket];
  while (line->next != 0) line = &overflow(line->next);
  if (line->count == kPlaces) {
    line->next = allocate_line();
    line = &overflow(line->next);
  }
  line->tags[line->count] = tag;
  line->positions[line->count] = position;
  ++line->count;
}

/// Allocates an empty overflow line and returns its index + 1.
std::uint32_t KeyTable::allocate_line() {
  ++overflow_used_;
  const std::uint32_t next = free_ != 0 ? free_ : static_cast<std::uint32_t>(++overflow_top_);
  free_ = free_ != 0 ? overflow(free_).next : 0;
  overflow(next) = Line{};
  return next;
}

/// Puts an overflow line on the free list.
void KeyTable::free_line(std::uint32_t next) {
  overflow(next).next = free_;
  free_ = next;
  --overflow_used_;
}

}  // namespace p2pkv::index
