// A hash map from keys to small values, with linear probing. An operation costs one cache miss and no allocation.
#pragma once

#include <bit>
#include <cstdint>
#include <utility>
#include <vector>

#include "keys.hpp"
#include "random_seed.hpp"

namespace p2pkv::index {

/// `Value{}` marks an empty cell, and cannot be stored.
template <class Value>
class FlatMap {
 public:
  FlatMap() = default;
  /// `cells` must be a power of two.
  explicit FlatMap(std::size_t cells) : cells_(cells) {}

  template <class Visit>
  void for_each(Visit&& visit) const {
    for (const Cell& cell : cells_)
      if (cell.used()) visit(cell.key, cell.value);
  }

  std::size_t size() const { return size_; }

  /// Returns the key's value, or null. The pointer is valid until the map changes.
  const Value* find(Key key) const {
    const Cell& cell = cells_[position(key)];
    return cell.used() ? &cell.value : nullptr;
  }

  /// The key must be absent.
  void insert(Key key, Value value) {
    if (2 * ++size_ > cells_.size()) resize(2 * cells_.size());
    cells_[position(key)] = {key, value};
  }

  /// Sets the key's value. Returns the previous one, or `Value{}`.
  Value exchange(Key key, Value value) {
    if (Cell& cell = cells_[position(key)]; cell.used()) return std::exchange(cell.value, value);
    insert(key, value);
    return {};
  }

  /// The key must be present.
  void erase(Key key) {
    std::size_t hole = position(key);
    for (std::size_t at = wrap(hole + 1); cells_[at].used(); at = wrap(at + 1)) {
      if (wrap(at - home(cells_[at].key)) < wrap(at - hole)) continue;  // its probes do not pass the hole
      cells_[hole] = cells_[at];
      hole = at;
    }
    cells_[hole] = {};
    if (--size_ < cells_.size() / 64 && cells_.size() > kCellsKept) resize(cells_.size() / 8);
  }

  [[gnu::always_inline]] void prefetch(Key key) const { __builtin_prefetch(&cells_[home(key)]); }

 private:
  static constexpr std::size_t kCellsKept = 1 << 16;  // 1 MiB, so that ordinary bursts cause no resizing

  struct Cell {
    Key key{};
    Value value{};
    bool used() const { return value != Value{}; }
  };

  std::size_t wrap(std::size_t at) const { return at & (cells_.size() - 1); }
  // The top bits keep the cells' order across a resize, which therefore writes sequentially.
  std::size_t home(Key key) const { return mix64(key ^ seed_) >> (std::countl_zero(cells_.size()) + 1); }
  std::size_t position(Key key) const {
    std::size_t at = home(key);
    while (cells_[at].used() && cells_[at].key != key) at = wrap(at + 1);
    return at;
  }
  void resize(std::size_t count) {
    for (const Cell& cell : std::exchange(cells_, std::vector<Cell>(count)))
      if (cell.used()) cells_[position(cell.key)] = cell;
  }

  std::vector<Cell> cells_ = std::vector<Cell>(16);
  std::size_t size_ = 0;
  std::uint64_t seed_ = random_seed();  // prevents clients from choosing keys that collide
};

}  // namespace p2pkv::index
