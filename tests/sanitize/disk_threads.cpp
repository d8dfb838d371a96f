// Writes, reads and cancels ranges on two small disks from several threads. Exits with 1 if a read has the wrong bytes.
#include <sys/mman.h>

#include <algorithm>
#include <cstdio>
#include <random>

#include "disk/readers.hpp"
#include "disk/write_queue.hpp"

using namespace p2pkv::disk;
using namespace p2pkv::store;

constexpr uint64_t kSpace = 1, kThreads = 3, kRange = 16, kArenaBlocks = 256, kDiskBlocks = 32;

void require(bool holds, const char* problem) {
    if (holds) return;
    std::fputs(problem, stderr);
    _exit(1);
}

struct OpenStore : Store {
    explicit OpenStore(uint64_t blocks) : Store({blocks * kPageBytes, 8 * kPageBytes, true, {}, blocks * kPageBytes / 2, 1}) {
        open(kSpace, kPageBytes, kPageBytes);
    }
};

struct Device {
    Device() { journal.switch_to(memfd_create("journal", 0)); }
    OpenStore metadata{kDiskBlocks};
    JournalFile journal;
    BlockFile file{memfd_create("blocks", 0), metadata, journal};
};

int main() {
    OpenStore memory(kArenaBlocks);
    std::vector<char> arena(kArenaBlocks * kPageBytes);
    Device a, b;
    const std::vector<BlockFile*> files{&a.file, &b.file};
    Readers readers(files, arena.data(), {4, 4 * kPageBytes, 3});
    const auto work = [&](uint64_t thread) {
        std::mt19937 random(thread);
        WriteQueue queue;
        for (int round = 0; round < 300; ++round) {
            std::vector<std::string> names;
            for (uint64_t i = 0, first = random() % 40; i < kRange; ++i) names.emplace_back(8, char(1 + thread * 64 + first + i));
            const std::vector<std::string_view> keys(names.begin(), names.end());
            Blocks slots = memory.reserve_range(kSpace, keys, 0).slots.blocks;
            for (const BlockRef& slot : slots) {
                arena[slot->offset] = slot->key()[0];
                memory.commit(slot, {}, 0);
            }
            queue.add(slots, Priority::due);
            queue.schedule(queue.candidates(Priority::due, kRange, round % 2), Priority::due);
            const Blocks batch = queue.take(kRange - 1);
            write_blocks(files, files, batch, arena.data(), 60);
            queue.finish(batch, std::string(batch.size(), char(random() % 6)));
            for (const BlockRef& slot : slots) arena[slot->offset] = 0;
            memory.erase_range(kSpace, keys);
            queue.unschedule();
            queue.sweep();
            queue.take_lost();
            require(queue.tracked() == 0, "the queue keeps evicted blocks");

            slots = memory.reserve_range(kSpace, keys, 0).slots.blocks;
            const auto read = readers.start(thread, slots, std::string(kRange, 1), "\1\1", 30);
            if (random() % 3 == 0) readers.cancel(*read);
            const auto is_pending = [](ReadState state) { return state == ReadState::queued || state == ReadState::reading; };
            std::vector<ReadState> states;
            while (std::ranges::any_of(states = readers.states(*read), is_pending)) usleep(100);
            for (size_t i = 0; i < kRange; ++i)
                require(states[i] != ReadState::read || arena[slots[i]->offset] == keys[i][0], "a read has the wrong bytes");
            memory.abort_range(slots);
            readers.reports.drain();
            a.file.take_results();
        }
    };
    std::vector<std::jthread> threads;
    for (uint64_t thread = 0; thread < kThreads; ++thread) threads.emplace_back(work, thread);
    threads.clear();
    for (BlockFile* file : files) {
        require(file->read_blocks != 0, "a disk was never read");
        require(file->metadata.stats().leases == 0 && file->metadata.problem().empty(), "a disk's metadata is inconsistent");
    }
}
