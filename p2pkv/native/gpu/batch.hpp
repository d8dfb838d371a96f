// Divides a copy of KV pages into batches, and each batch into DMA transfers and work for the kernel. It calls no GPU.
//
// DMA reaches the link's rate only with large transfers, but one layer of a page is often small. Such ranges are
// adjacent or evenly spaced in host memory, so one transfer moves many of them to or from a buffer on the GPU. There,
// the kernel copies between the buffer and the pages.
#pragma once
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

namespace p2pkv::gpu {

// `length` bytes at `offset` of each block, which are at `address + page * stride` on the GPU.
struct Part {
    uint64_t offset, length, address, stride;
};

// Page `pages[n]` corresponds to the block at the host address `blocks[n]`.
struct PageCopy {
    std::vector<Part> parts;
    std::vector<uint64_t> pages, blocks;
};

// Host memory that is registered chunk by chunk. No transfer may cross a boundary between chunks.
struct HostMemory {
    uintptr_t address;
    size_t chunk_bytes;
    std::vector<uint8_t> registered;  // one flag per chunk

    size_t chunk_of(uintptr_t host) const { return (host - address) / chunk_bytes; }
    uintptr_t chunk_end(uintptr_t host) const { return address + (chunk_of(host) + 1) * chunk_bytes; }
    bool is_registered(uintptr_t host) const { return registered.at(chunk_of(host)); }
};

struct Range {
    uintptr_t host, device;
    size_t length;
};

// A DMA transfer of `rows` times `width` bytes. On the GPU, the rows are adjacent.
struct Transfer {
    uintptr_t host, device;
    size_t width, rows, host_pitch;
};

// One entry of the kernel's table. copy_ranges.cu has the same definition.
struct KernelRange {
    uintptr_t to, from;
    size_t length;
};

struct Limits {
    size_t batch_bytes;
    size_t direct_bytes_min;    // ranges of this size bypass the buffer
    size_t buffered_bytes_min;  // with fewer adjacent bytes, the kernel accesses host memory itself
};

// Calls `visit` for all ranges of a copy, in an order that suits the host's side.
void for_each_range(PageCopy copy, const std::function<void(Range)>& visit);

class Batch {
  public:
    // The most entries that a batch gives the kernel.
    static size_t table_capacity(size_t batch_bytes);

    Batch(const HostMemory& host, const Limits& limits) : host_(host), limits_(limits) {}

    // Adds the beginning of a range to a batch that is not full, and returns the number of bytes taken.
    size_t add(Range range);
    bool is_full() const;
    bool is_empty() const { return ranges_.empty(); }

    // Empties the batch into `transfers` and `table`, given the address of the GPU's buffer.
    void plan(uintptr_t buffer, bool is_load);

    std::vector<Transfer> transfers;
    std::vector<KernelRange> table;

  private:
    // Ranges that are adjacent in host memory: those from `first` to before `end`.
    struct Span {
        uintptr_t host;
        size_t length, first, end;
    };

    void collect_spans();
    size_t count_rows(size_t first_span) const;
    void add_to_table(uintptr_t outside, const Range& range, bool is_load);

    const HostMemory& host_;
    const Limits& limits_;
    std::vector<Range> ranges_;
    std::vector<Span> spans_;
    size_t bytes_ = 0;
    uintptr_t chunk_begin_ = 0, chunk_end_ = 0;  // of the last range, to save a division for most of them
};

}  // namespace p2pkv::gpu
