#include "readers.hpp"

#include <pthread.h>

#include <algorithm>
#include <chrono>

namespace p2pkv::disk {

Readers::Readers(const std::vector<BlockFile*>& files, char* arena, const Options& options) : arena_(arena), options_(options) {
    try {
        for (BlockFile* file : files) {
            Disk& disk = disks_.emplace_back(*file);
            for (unsigned i = 0; i < options.threads; ++i) threads_.emplace_back([this, &disk] { run(disk); });
        }
    } catch (...) {
        join();
        throw;
    }
}

Readers::~Readers() { join(); }

void Readers::join() {
    stop(0);
    for (std::thread& thread : threads_) thread.join();
}

bool Readers::stop(double timeout_s) {
    std::unique_lock lock(mutex_);
    stopping_ = true;
    for (Disk& disk : disks_) disk.wake.notify_all();
    return on_exit_.wait_for(lock, std::chrono::duration<double>(timeout_s), [this] { return exited_ == threads_.size(); });
}

std::shared_ptr<Read> Readers::start(uint64_t id, store::Blocks slots, std::string_view wanted, std::string_view usable,
                                     double ttl_s) {
    if (wanted.size() != slots.size() || usable.size() != disks_.size())
        throw std::invalid_argument("a read needs one flag per slot and one per disk");
    const auto read = std::make_shared<Read>();
    read->id = id;
    read->states.assign(slots.size(), ReadState::missing);
    read->checksums.resize(slots.size());
    read->slots = std::move(slots);
    std::vector<std::pair<Disk*, std::shared_ptr<Part>>> parts;
    for (size_t i = 0; i < disks_.size(); ++i)
        if (auto part = usable[i] ? pin(disks_[i], read, wanted, ttl_s) : nullptr) parts.emplace_back(&disks_[i], std::move(part));
    read->parts_left = parts.size();
    {
        const std::lock_guard lock(mutex_);
        for (auto& [disk, part] : parts) disk->queue.push_back(std::move(part));
    }
    for (auto& [disk, part] : parts) disk->wake.notify_one();
    return read;
}

// Pin the wanted blocks that no earlier disk has. Returns null if this disk has none of them.
std::shared_ptr<Readers::Part> Readers::pin(Disk& disk, const std::shared_ptr<Read>& read, std::string_view wanted, double ttl_s) {
    std::vector<size_t> indices;
    std::vector<std::string_view> keys;
    indices.reserve(wanted.size());
    keys.reserve(wanted.size());
    for (size_t i = 0; i < wanted.size(); ++i) {
        if (!wanted[i] || read->states[i] == ReadState::queued) continue;
        indices.push_back(i);
        keys.push_back(read->slots[i]->key());
    }
    if (keys.empty()) return nullptr;
    const store::Pinned pinned = disk.file.metadata.pin(read->slots.front()->space_id, keys, ttl_s, monotonic_s(), 0);
    for (size_t n = pinned.considered; n < keys.size(); ++n) read->states[indices[n]] = ReadState::busy;
    if (pinned.lease == 0) return nullptr;
    const auto part = std::make_shared<Part>();
    part->read = read;
    part->lease = pinned.lease;
    part->items.reserve(pinned.considered);
    for (size_t n = 0; n < pinned.considered; ++n) {
        if (!pinned.places[n].hit) continue;
        part->items.push_back({indices[n], pinned.places[n].offset});
        read->checksums[indices[n]] = pinned.places[n].checksum;
        read->states[indices[n]] = ReadState::queued;
    }
    return part;
}

std::vector<ReadState> Readers::states(const Read& read) {
    const std::lock_guard lock(mutex_);
    return read.states;
}

void Readers::cancel(Read& read) {
    const std::lock_guard lock(mutex_);
    for (Disk& disk : disks_) {
        const auto found = std::ranges::find_if(disk.queue, [&](const auto& part) { return part->read.get() == &read; });
        if (found == disk.queue.end()) continue;
        const std::shared_ptr<Part> part = *found;
        skip_rest(disk, part, ReadState::cancelled);
        end_if_done(disk, *part);
    }
}

void Readers::skip_rest(Disk& disk, const std::shared_ptr<Part>& part, ReadState state) {
    for (; part->next < part->items.size(); ++part->next) part->read->states[part->items[part->next].index] = state;
    std::erase(disk.queue, part);
}

void Readers::end_if_done(Disk& disk, Part& part) {
    if (part.next < part.items.size() || part.reading != 0) return;
    disk.file.metadata.release_any(part.lease, monotonic_s());
    if (--part.read->parts_left == 0) reports.push(part.read->id);
}

void Readers::run(Disk& disk) {
    pthread_setname_np(pthread_self(), "p2pkv-disk");
    std::unique_lock lock(mutex_);
    while (true) {
        disk.wake.wait(lock, [&] { return stopping_ || !disk.queue.empty(); });
        if (stopping_) break;
        const std::shared_ptr<Part> part = disk.queue.front();
        Read& read = *part->read;
        const Item item = part->items[part->next++];
        const store::Block& slot = *read.slots[item.index];
        if (part->next == part->items.size()) disk.queue.pop_front();
        read.states[item.index] = ReadState::reading;
        ++part->reading;
        const bool more = !disk.queue.empty();
        lock.unlock();
        if (more) disk.wake.notify_one();  // the threads wake each other, which spares the event loop those system calls
        const bool ok = disk.file.read(item.offset, slot, arena_);
        lock.lock();
        --part->reading;
        read.states[item.index] = ok ? ReadState::read : ReadState::missing;
        if (ok && read.first_block_at == 0) read.first_block_at = monotonic_s();
        part->errors = ok ? 0 : part->errors + 1;
        if (part->errors == options_.errors_max) skip_rest(disk, part, ReadState::missing);
        end_if_done(disk, *part);
        if ((read.unreported_bytes += slot.length) >= options_.report_bytes) {
            read.unreported_bytes = 0;
            reports.push(read.id);
        }
    }
    ++exited_;
    on_exit_.notify_all();
}

}  // namespace p2pkv::disk
