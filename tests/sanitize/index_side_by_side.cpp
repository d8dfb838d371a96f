// Applies random changes to the index core and to reference maps, for sanitizer builds. With "threads", concurrent
// readers query the index continuously and check the invariants of each result.
//
// Arguments: seed, steps, "threads" or "alone". Exits with 0, or prints the difference and aborts.
#include "index_side_by_side.hpp"

#include <atomic>
#include <string>
#include <thread>

namespace {

using namespace side_by_side;

void query_until_stopped(const PrefixIndex& index, const std::vector<Chain>& chains, const std::atomic<bool>& stopped, unsigned seed) {
  std::mt19937_64 random(seed);
  while (!stopped) {
    const Chain& chain = chains[random() % chains.size()];
    for (const Row& row : index.match(view(chain), (random() & 1U) != 0)) {
      std::uint32_t sum = 0;
      for (const std::uint32_t blocks : row.by_tier) sum += blocks;
      check(sum == row.depth && row.held >= row.depth && row.held <= chain.size(), "match() during writes");
    }
    std::vector<unsigned char> any(chain.size());
    index.contains_any(view(chain), any.data());
    check(index.reach(view(chain)) <= chain.size(), "reach() during writes");
    check(index.holders(view(chain), 4, 3).at(0) <= chain.size(), "holders() during writes");
    index.count(1);
    index.stats();
  }
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 4) return 2;
  const auto seed = static_cast<unsigned>(std::strtoul(argv[1], nullptr, 10));
  const int steps = std::atoi(argv[2]);
  const bool threads = std::string(argv[3]) == "threads";
  SideBySide both(std::mt19937_64(seed), seed, !threads && seed % 3 == 0 ? kLimit : kNoLimit);
  std::atomic<bool> stopped{false};
  std::vector<std::thread> readers;
  for (unsigned i = 0; threads && i < 3; ++i)
    readers.emplace_back([&, i] { query_until_stopped(both.index(), both.chains(), stopped, i); });
  for (int number = 0; number < steps; ++number) {
    both.step(number);
    if (number % 50 == 0) both.compare();
  }
  stopped = true;
  for (std::thread& reader : readers) reader.join();
  both.empty();
}
