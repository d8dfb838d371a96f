// A multi-threaded stress test of the store, to be run under sanitizers.
//
// Each thread randomly reserves, writes, commits, aborts, parks, pins, reads, releases and deletes. A "write" stores the
// block's generation in a shadow word per page, which reveals two writers in one slot or a write under a lease. At the
// end, the test checks the store's consistency, and that replaying the events yields the stored blocks.
// The first store has no slot table, and units so small that it vacates runs over several calls.
// Each later one adopts its predecessor's, and verifies its blocks concurrently.
// The last one is a disk's: it has returned, retained and retired blocks, moves them, and is restored from its records.
//
// Arguments: seed, rounds per thread, and "hold" or "ignore" (leases). Exits with 0, or prints the failure.
#include <sys/mman.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <thread>
#include <unordered_set>

#include "store.hpp"

namespace {

using namespace p2pkv::store;

constexpr unsigned kThreads = 4;
constexpr uint32_t kRuns = 21;
constexpr uint32_t kDiskRun = kRuns - 1;
constexpr uint64_t kPagesOfArena = 60;
constexpr uint64_t kPagesOfExtent = 6;
constexpr uint64_t kPagesOfFirstExtent = 2;
constexpr uint64_t kWriting = uint64_t{1} << 63;
constexpr uint64_t kKeys = 24;
constexpr size_t kParkedMax = 4;
constexpr double kTick = 0.001;  // seconds that pass with every event of any thread

// A shadow of the arena: for each page, the generation that last wrote it, and whether a write is in progress.
class Pages {
  public:
    explicit Pages(uint64_t bytes) : words_(bytes / kPageBytes) {}

    bool begin_write(const Block& block) {
        bool alone = true;
        each(block, [&](auto& word) { alone &= (word.exchange(block.generation | kWriting) & kWriting) == 0; });
        return alone;
    }
    void end_write(const Block& block) {
        each(block, [&](auto& word) { word = block.generation; });
    }
    bool written_by(const Place& place) {
        for (uint64_t page = place.offset / kPageBytes; page * kPageBytes < place.offset + place.length; ++page)
            if (words_[page] != place.generation) return false;
        return true;
    }

  private:
    template <class Do>
    void each(const Block& block, Do&& what) {
        for (uint64_t page = block.offset / kPageBytes; page * kPageBytes < block.offset + block.length; ++page)
            what(words_[page]);
    }
    std::vector<std::atomic<uint64_t>> words_;
};

struct Report {
    uint64_t puts = 0;
    uint64_t leases = 0;   // leases that were still valid when released
    uint64_t refused = 0;  // reservations that returned exists, busy or no_space
    uint64_t moves = 0;    // blocks that were copied to another slot
    std::string problem;   // the first failure, if any
};

struct Shared {
    Store& store;
    const std::vector<uint64_t>& spaces;
    Pages& pages;
    const bool is_disk;
    std::atomic<uint64_t> clock{0};
};

// One test thread, which acts like a transport that receives and serves blocks.
class Worker {
  public:
    Worker(Shared& shared, uint64_t id, uint64_t seed) : shared_(shared), store_(shared.store), id_(id), state_(seed) {}

    void run(uint64_t rounds) {
        for (uint64_t round = 0; round < rounds && report.problem.empty(); ++round) step();
        for (const BlockRef& block : parked_) shared_.pages.end_write(*block);
        store_.clear(id_);
    }
    Report report;

  private:
    uint64_t draw(uint64_t below) { return mix64(state_++) % below; }
    double now() { return static_cast<double>(++shared_.clock) * kTick; }
    uint64_t space() { return shared_.spaces[draw(shared_.spaces.size())]; }
    std::string key() {
        return std::string(16, static_cast<char>(draw(kKeys)));
    }

    void step() {
        if (shared_.is_disk) step_of_disk();
        const uint64_t dice = draw(100);
        if (dice < 30)
            put_range();
        else if (dice < 55)
            put();
        else if (dice < 92)
            read();
        else if (dice < 96)
            store_.erase(space(), key());
        else if (dice < 98)
            store_.expire(now());
        else
            clear();
    }

    void step_of_disk() {
        const std::string names[] = {key(), key(), key()};
        const std::vector<std::string_view> keys(std::begin(names), std::end(names));
        const uint64_t id = space();
        const uint64_t dice = draw(100);
        if (dice < 30) {
            store_.mark_returned(id, keys, now(), dice < 15);
        } else if (dice < 40) {
            store_.touch(id, keys, now());
        } else if (dice < 50) {
            store_.retain(id, keys, draw(8) == 0);
        } else if (dice < 52) {
            store_.set_retired(id, draw(8) == 0);
        } else if (dice < 57) {
            store_.spare(id, keys, true);
        } else if (dice < 60) {
            for (const BlockRef& victim : store_.evictable_range(id, 2).blocks) store_.erase(id, victim->key());
        } else if (dice < 61) {
            store_.records();
        } else if (dice < 63) {
            if (std::string problem = store_.problem(); !problem.empty()) report.problem = std::move(problem);
        } else if (dice < 90) {
            put_range();
        }
    }

    void move_all(const Moves& moves) {
        for (const Move& move : moves) {
            if (!shared_.pages.begin_write(*move.to)) report.problem = "two writers in one slot";
            shared_.pages.end_write(*move.to);
            if (draw(20) == 0) {
                store_.abort(move.to);
            } else {
                report.moves += store_.commit_move(*move.from, *move.to);
            }
        }
    }

    void put() {
        BlockRef block;
        if (store_.reserve(space(), key(), now(), &block) != Reserved::ok) {
            ++report.refused;
            return;
        }
        if (!shared_.pages.begin_write(*block)) report.problem = "two writers in one slot";
        if (draw(4) == 0) std::this_thread::yield();
        const uint64_t end = draw(20);
        if (end == 0 && parked_.size() < kParkedMax) {
            if (store_.park(*block, id_) != Ended::done) report.problem = "a reservation could not be parked";
            parked_.push_back(block);
            return;
        }
        shared_.pages.end_write(*block);
        if (end == 1) {
            store_.abort(block);
        } else if (store_.commit(block, Digest{}, now())) {
            ++report.puts;
        } else {
            report.problem = "a reservation could not be committed";
        }
    }

    void put_range() {
        const std::string names[] = {key(), key(), key()};
        const std::string_view keys[] = {names[0], names[1], names[2]};
        const Mover mover = [this](const Moves& moves) { move_all(moves); };
        const Blocks slots = store_.reserve_range(space(), keys, now(), mover).slots.blocks;
        for (const BlockRef& block : slots) {
            if (block == nullptr) continue;
            if (!shared_.pages.begin_write(*block)) report.problem = "two writers in one slot";
            shared_.pages.end_write(*block);
        }
        const Digest checksums[2] = {};
        for (const Ended ended : store_.commit_range(std::span(slots).first(2), checksums, now())) report.puts += ended == Ended::done;
        store_.abort_range(slots);
        if (draw(4) == 0) store_.erase_range(space(), keys);
    }

    void read() {
        std::vector<std::string> names;
        for (uint64_t n = 1 + draw(4); n != 0; --n) names.push_back(key());
        const std::vector<std::string_view> keys(names.begin(), names.end());
        Pinned pinned = store_.pin(space(), keys, 0.05, now(), id_);
        if (pinned.lease == 0) return;
        if (const uint64_t shared = draw(4) == 0 ? store_.share(pinned.lease, 0.05, now(), id_) : 0)
            store_.release(std::exchange(pinned.lease, shared), now(), id_);
        bool same = all_there(pinned);
        if (draw(2) == 0) std::this_thread::yield();
        same = all_there(pinned) && same;
        if (!store_.release(pinned.lease, now(), id_)) return;  // the lease expired, so the read does not count
        ++report.leases;
        if (!same) report.problem = "a slot changed under a lease";
    }

    bool all_there(const Pinned& pinned) {
        return std::all_of(pinned.places.begin(), pinned.places.end(),
                           [&](const Place& place) { return !place.hit || shared_.pages.written_by(place); });
    }

    void clear() {
        for (const BlockRef& block : parked_) shared_.pages.end_write(*block);
        if (store_.clear(id_) != parked_.size()) report.problem = "the quarantine has lost count";
        parked_.clear();
    }

    Shared& shared_;
    Store& store_;
    const uint64_t id_;
    uint64_t state_;
    std::vector<BlockRef> parked_;
};

std::string replay(const Events& events, const Store& store) {
    std::unordered_set<uint64_t> here;
    for (size_t i = 0; i < events.keys.size(); ++i) {
        const bool gone = events.tiers[i] == Tier::gone;
        if (gone ? here.erase(events.keys[i]) == 0 : !here.insert(events.keys[i]).second) return "a duplicate event";
    }
    const auto keys = store.index_keys();
    for (const uint64_t key : keys)
        if (here.count(key) == 0) return "a stored block has no event";
    return keys.size() == here.size() ? std::string() : "a removed block has no event";
}

// Restore another store from a disk's records, and compare the two.
std::string restore(const Store& store, const Options& options, const std::vector<uint64_t>& spaces) {
    Store restored(options);
    for (const uint64_t pages : spaces) restored.open(pages, pages * kPageBytes, pages * kPageBytes);
    const std::string records = store.records();
    if (restored.restore(records, 0).blocks != store.stats().blocks_live) return "a block was not restored";
    return restored.problem();
}

// Stress one store, and add the results to `all`.
void stress(uint32_t run, int table_fd, Pages& arena, uint64_t seed, uint64_t rounds, bool ignore_leases, Report& all) {
    Options options;
    options.capacity_bytes = kPagesOfArena * kPageBytes;
    options.extent_bytes = (run == 0 ? kPagesOfFirstExtent : kPagesOfExtent) * kPageBytes;
    options.leases.leases_per_holder_max = 8;
    options.pinned_bytes_max = options.capacity_bytes * 3 / 4;
    Store store(options);
    store.ignore_leases_for_tests(ignore_leases);
    const std::vector<uint64_t> spaces{1, 2, 5};
    for (const uint64_t pages : spaces) store.open(pages, pages * kPageBytes, pages * kPageBytes);

    const bool is_disk = run == kDiskRun;
    if (is_disk) store.resist_scans(options.capacity_bytes * 3 / 4);
    const auto fences = run == 0 || is_disk ? std::vector<uint32_t>() : store.adopt(table_fd, run, false, 0).fences;

    Shared shared{store, spaces, arena, is_disk};
    std::vector<std::unique_ptr<Worker>> workers;
    std::vector<std::thread> running;
    std::atomic<unsigned> left{kThreads};
    for (unsigned i = 0; i < kThreads; ++i) {
        workers.push_back(std::make_unique<Worker>(shared, i + 1, mix64(seed) + (uint64_t{i} << 40)));
        running.emplace_back([&, worker = workers.back().get()] {
            worker->run(rounds);
            --left;
        });
    }
    Events events;
    const auto listen = [&] {
        const Events more = store.take_events();
        events.keys.insert(events.keys.end(), more.keys.begin(), more.keys.end());
        events.tiers.insert(events.tiers.end(), more.tiers.begin(), more.tiers.end());
    };
    while (const auto blocks = store.next_unverified(kPageBytes))
        for (const BlockRef& block : *blocks)
            store.end_verification(*block, arena.written_by({true, block->offset, block->length, block->generation}));
    for (const uint32_t since : fences) store.lift_fence(since, {});
    while (left != 0) {
        listen();
        std::this_thread::yield();
    }
    for (std::thread& thread : running) thread.join();
    listen();

    for (const auto& worker : workers) {
        all.puts += worker->report.puts;
        all.leases += worker->report.leases;
        all.refused += worker->report.refused;
        all.moves += worker->report.moves;
        if (all.problem.empty()) all.problem = worker->report.problem;
    }
    if (all.problem.empty()) all.problem = store.problem();
    if (all.problem.empty()) all.problem = replay(events, store);
    if (all.problem.empty() && store.corrupt_blocks() != 0) all.problem = "an adopted block's slot changed";
    if (all.problem.empty() && is_disk) all.problem = restore(store, options, spaces);

    // Leave leases and reservations for the next store to fence.
    for (const uint64_t space : spaces) {
        BlockRef block;
        store.reserve(space, "unfinished", 0, &block);
        for (const std::string& key : store.keys(space, 1)) store.pin(space, {key}, 1, 0, 0);
    }
}

}  // namespace

int main(int argc, char** argv) {
    if (argc != 4) return 2;
    const uint64_t seed = std::strtoull(argv[1], nullptr, 10), rounds = std::strtoull(argv[2], nullptr, 10);
    const int table_fd = memfd_create("slots", 0);
    Pages arena(kPagesOfArena * kPageBytes);
    Report all;
    for (uint32_t run = 0; run < kRuns && all.problem.empty(); ++run) {
        const uint64_t run_rounds = run == 0 || run == kDiskRun ? rounds : rounds / kRuns;
        stress(run, table_fd, arena, seed * kRuns + run, run_rounds, std::string(argv[3]) == "ignore", all);
    }
    if (all.problem.empty() && all.moves == 0) all.problem = "no block was moved";
    if (all.problem.empty() && std::min({all.puts, all.leases, all.refused}) < rounds / 4) all.problem = "too little was done";
    std::fprintf(stderr, "%s", all.problem.c_str());
    return all.problem.empty() ? 0 : 1;
}
