// Seeds for hash tables.
#pragma once

#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <system_error>

namespace p2pkv::index {

// A statically linked std::random_device would require glibc 2.36.
inline std::uint64_t random_seed() {
  std::uint64_t seed;
  if (getentropy(&seed, sizeof seed) != 0) throw std::system_error(errno, std::generic_category(), "getentropy");
  return seed;
}

}  // namespace p2pkv::index
