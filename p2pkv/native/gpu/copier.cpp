#include "copier.hpp"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <stdexcept>
#include <string>

#include "mapping.hpp"

namespace p2pkv::gpu {
namespace {

constexpr int kHostToDevice = 1;
constexpr int kDeviceToHost = 2;
// A load's source is complete before it is enqueued. If the driver may read it at any time, decoding slows down less.
constexpr int kSourceInStreamOrder = 1;
constexpr int kSourceInAnyOrder = 3;
constexpr unsigned kBlockThreads = 256;

// The driver's CUmemcpyAttributes.
struct MemcpyAttributes {
    int source_access_order;
    int location_hints[4];
    unsigned flags;
};

void check(int error, const char* operation) {
    if (error) throw std::runtime_error(std::string(operation) + " failed with CUDA error " + std::to_string(error));
}

// The driver writes unregistered memory with the CPU, so a page that the host cannot back would kill the engine.
void populate_rows(const Transfer& transfer) {
    static const auto page_bytes = static_cast<uintptr_t>(sysconf(_SC_PAGESIZE));
    for (size_t row = 0; row < transfer.rows; ++row) {
        const uintptr_t begin = transfer.host + row * transfer.host_pitch;
        const uintptr_t page = begin - begin % page_bytes;
        const int error = populate(page, begin + transfer.width - page);
        if (error && error != EINVAL) throw std::bad_alloc();  // EINVAL: Linux before 5.14 cannot tell
    }
}

}  // namespace

Copier::Copier(bool is_load, Functions functions, uintptr_t kernel, unsigned thread_blocks, std::vector<Slot> slots, Limits limits)
    : is_load_(is_load), cuda_(functions), kernel_(kernel), thread_blocks_(thread_blocks), slots_(std::move(slots)), limits_(limits) {
    if (slots_.empty() || limits.batch_bytes == 0) throw std::invalid_argument("a copier needs a slot and a batch size");
    if (!kernel && limits.direct_bytes_min) throw std::invalid_argument("without a kernel, all ranges must be direct");
}

size_t Copier::copy(PageCopy copy, const HostMemory& host) {
    Batch batch(host, limits_);
    std::vector<bool> is_used(slots_.size());
    size_t unregistered_batches = 0;
    const auto flush = [&] {
        is_used[submit(batch, host)] = true;
        unregistered_batches += std::ranges::any_of(batch.transfers, [&](const Transfer& each) { return !host.is_registered(each.host); });
    };
    try {
        for_each_range(std::move(copy), [&](Range range) {
            while (range.length) {
                const size_t taken = batch.add(range);
                range = {range.host + taken, range.device + taken, range.length - taken};
                if (batch.is_full()) flush();
            }
        });
        if (!batch.is_empty()) flush();
        for (size_t index = 0; index < slots_.size(); ++index)
            if (is_used[index]) check(cuda_.event_synchronize(slots_[index].event), "waiting for a copy");
    } catch (...) {
        for (const Slot& slot : slots_) cuda_.stream_synchronize(slot.stream);
        cuda_.get_last_error();  // or this thread's next kernel launch would report it
        throw;
    }
    return unregistered_batches;
}

// Enqueues a batch in its turn, and returns the index of its slot.
size_t Copier::submit(Batch& batch, const HostMemory& host) {
    std::unique_lock lock(mutex_);
    const uint64_t number = batches_begun_++;
    enqueued_.wait(lock, [&] { return batches_enqueued_ == number; });
    lock.unlock();
    const auto end_turn = [&] {
        lock.lock();
        ++batches_enqueued_;
        enqueued_.notify_all();
    };

    const size_t index = number % slots_.size();
    const Slot& slot = slots_[index];
    try {
        batch.plan(slot.buffer, is_load_);
        check(cuda_.event_synchronize(slot.event), "waiting for a copy");
        enqueue(batch, host, slot);
        check(cuda_.event_record(slot.event, slot.stream), "recording an event");
    } catch (...) {
        cuda_.stream_synchronize(slot.stream);  // the slot's event does not cover what was enqueued
        end_turn();
        throw;
    }
    end_turn();
    return index;
}

void Copier::enqueue(const Batch& batch, const HostMemory& host, const Slot& slot) const {
    const size_t count = batch.table.size();
    if (count) {
        const size_t table_bytes = count * sizeof(KernelRange);
        std::memcpy(reinterpret_cast<void*>(slot.host_table), batch.table.data(), table_bytes);
        check(cuda_.memcpy_async(slot.device_table, slot.host_table, table_bytes, kHostToDevice, slot.stream), "copying a table");
    }
    if (count && !is_load_) enqueue_kernel(count, slot);
    enqueue_transfers(batch.transfers, host, slot.stream);
    if (count && is_load_) enqueue_kernel(count, slot);
}

void Copier::enqueue_transfers(const std::vector<Transfer>& transfers, const HostMemory& host, uintptr_t stream) const {
    const int kind = is_load_ ? kHostToDevice : kDeviceToHost;
    std::vector<uintptr_t> destinations, sources;
    std::vector<size_t> lengths;
    for (const Transfer& each : transfers) {
        const uintptr_t to = is_load_ ? each.device : each.host;
        const uintptr_t from = is_load_ ? each.host : each.device;
        const bool is_registered = host.is_registered(each.host);
        if (!is_registered && !is_load_) populate_rows(each);
        if (each.rows > 1) {
            const size_t to_pitch = is_load_ ? each.width : each.host_pitch;
            const size_t from_pitch = is_load_ ? each.host_pitch : each.width;
            check(cuda_.memcpy_2d_async(to, to_pitch, from, from_pitch, each.width, each.rows, kind, stream), "a copy with a pitch");
        } else if (is_registered && cuda_.memcpy_batch_async) {
            destinations.push_back(to);
            sources.push_back(from);
            lengths.push_back(each.width);
        } else {
            check(cuda_.memcpy_async(to, from, each.width, kind, stream), "a copy");
        }
    }
    if (lengths.empty()) return;
    MemcpyAttributes attributes = {is_load_ ? kSourceInAnyOrder : kSourceInStreamOrder, {}, 0};
    size_t attribute_start = 0;
    size_t failed_index = 0;
    check(cuda_.memcpy_batch_async(destinations.data(), sources.data(), lengths.data(), lengths.size(), &attributes, &attribute_start, 1,
                                   &failed_index, stream),
          "a batched copy");
}

void Copier::enqueue_kernel(size_t count, const Slot& slot) const {
    uintptr_t table = slot.device_table;
    auto ranges = static_cast<unsigned>(count);
    void* parameters[] = {&table, &ranges};
    check(cuda_.launch_kernel(kernel_, thread_blocks_, 1, 1, kBlockThreads, 1, 1, 0, slot.stream, parameters, nullptr), "the copy kernel");
}

}  // namespace p2pkv::gpu
