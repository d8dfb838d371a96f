// Copies KV pages in one direction between host memory and a GPU, without the GIL.
//
// Only a few batches are in flight, so that the model's own transfers never wait long. Concurrent copies take turns,
// batch by batch. The caller supplies CUDA's functions, so the extension needs no CUDA to build or to load.
#pragma once
#include <condition_variable>
#include <mutex>

#include "batch.hpp"

namespace p2pkv::gpu {

// Functions of the CUDA runtime, or their equivalents in HIP, and two of the driver. All return an error code.
struct Functions {
    int (*memcpy_async)(uintptr_t to, uintptr_t from, size_t length, int kind, uintptr_t stream);
    int (*memcpy_2d_async)(uintptr_t to, size_t to_pitch, uintptr_t from, size_t from_pitch, size_t width, size_t rows, int kind,
                           uintptr_t stream);
    int (*event_record)(uintptr_t event, uintptr_t stream);
    int (*event_synchronize)(uintptr_t event);
    int (*stream_synchronize)(uintptr_t stream);
    int (*get_last_error)();
    // Null without a kernel.
    int (*launch_kernel)(uintptr_t kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                         unsigned block_z, unsigned shared_bytes, uintptr_t stream, void** parameters, void** extra);
    // Null before CUDA 12.8, whose signature this is.
    int (*memcpy_batch_async)(uintptr_t* to, uintptr_t* from, size_t* lengths, size_t count, void* attributes,
                              size_t* attribute_starts, size_t attribute_count, size_t* failed_index, uintptr_t stream);
};

// What one batch in flight needs. `host_table` is pinned, and `buffer` and `device_table` are on the GPU.
struct Slot {
    uintptr_t stream, event, buffer, device_table, host_table;
};

class Copier {
  public:
    // Without a kernel, `limits.direct_bytes_min` must be 0, and the slots need only streams and events.
    Copier(bool is_load, Functions functions, uintptr_t kernel, unsigned thread_blocks, std::vector<Slot> slots, Limits limits);

    // Returns the number of batches that used unregistered memory. Nothing is written after this returns or throws.
    // Thread-safe. The calling thread must have selected the GPU.
    size_t copy(PageCopy copy, const HostMemory& host);

  private:
    size_t submit(Batch& batch, const HostMemory& host);
    void enqueue(const Batch& batch, const HostMemory& host, const Slot& slot) const;
    void enqueue_transfers(const std::vector<Transfer>& transfers, const HostMemory& host, uintptr_t stream) const;
    void enqueue_kernel(size_t count, const Slot& slot) const;

    const bool is_load_;
    const Functions cuda_;
    const uintptr_t kernel_;
    const unsigned thread_blocks_;
    const std::vector<Slot> slots_;
    const Limits limits_;

    // Batch n uses slot n % slots_.size(), after batch n - 1 is enqueued.
    std::mutex mutex_;
    std::condition_variable enqueued_;
    uint64_t batches_begun_ = 0, batches_enqueued_ = 0;
};

}  // namespace p2pkv::gpu
