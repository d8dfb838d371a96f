#include "batch.hpp"

#include <algorithm>
#include <numeric>

namespace p2pkv::gpu {
namespace {

constexpr size_t kRangesMax = 8192;
// One warp copies each entry of the table, so longer ranges are split.
constexpr size_t kKernelRangeBytesMax = 16 << 10;
// A transfer with a pitch takes a call of its own, which costs as much as this many entries of a batched call.
constexpr size_t kRowsMin = 8;
constexpr size_t kPitchMax = (size_t{1} << 31) - 1;

// Returns the runs of parts that are adjacent in a block.
std::vector<std::span<const Part>> adjacent_parts(const std::vector<Part>& parts) {
    std::vector<std::span<const Part>> runs;
    size_t first = 0;
    for (size_t next = 1; next <= parts.size(); ++next) {
        const Part& previous = parts[next - 1];
        if (next < parts.size() && parts[next].offset == previous.offset + previous.length) continue;
        runs.emplace_back(parts.data() + first, next - first);
        first = next;
    }
    return runs;
}

}  // namespace

void for_each_range(PageCopy copy, const std::function<void(Range)>& visit) {
    std::ranges::sort(copy.parts, {}, &Part::offset);
    std::vector<size_t> order(copy.blocks.size());
    std::iota(order.begin(), order.end(), 0);
    std::ranges::sort(order, {}, [&](size_t index) { return copy.blocks[index]; });

    // A rank's share of a block has a row for each layer. One layer's K or V has a row in each block instead.
    std::vector<std::span<const Part>> passes = adjacent_parts(copy.parts);
    if (passes.size() >= kRowsMin) passes = {copy.parts};
    for (const auto& parts : passes)
        for (const size_t index : order)
            for (const Part& part : parts)
                visit({copy.blocks[index] + part.offset, part.address + copy.pages[index] * part.stride, part.length});
}

size_t Batch::table_capacity(size_t batch_bytes) { return kRangesMax + batch_bytes / kKernelRangeBytesMax; }

bool Batch::is_full() const { return bytes_ == limits_.batch_bytes || ranges_.size() == kRangesMax; }

size_t Batch::add(Range range) {
    const bool is_in_last_chunk = chunk_begin_ <= range.host && range.host < chunk_end_;
    if (!is_in_last_chunk) {
        chunk_end_ = host_.chunk_end(range.host);
        chunk_begin_ = chunk_end_ - host_.chunk_bytes;
    }
    range.length = std::min({range.length, chunk_end_ - range.host, limits_.batch_bytes - bytes_});
    bytes_ += range.length;
    if (is_in_last_chunk && !ranges_.empty()) {
        Range& last = ranges_.back();
        if (last.host + last.length == range.host && last.device + last.length == range.device) {
            last.length += range.length;
            return range.length;
        }
    }
    ranges_.push_back(range);
    return range.length;
}

void Batch::plan(uintptr_t buffer, bool is_load) {
    transfers.clear();
    table.clear();
    std::erase_if(ranges_, [&](const Range& range) {
        const bool is_direct = range.length >= limits_.direct_bytes_min;
        if (is_direct) transfers.push_back({range.host, range.device, range.length, 1, range.length});
        return is_direct;
    });
    collect_spans();
    for (size_t at = 0; at < spans_.size();) {
        const Span& first = spans_[at];
        const size_t rows = count_rows(at);
        const size_t pitch = rows > 1 ? spans_[at + 1].host - first.host : first.length;
        const bool is_buffered = first.length >= limits_.buffered_bytes_min || !host_.is_registered(first.host);
        if (is_buffered) transfers.push_back({first.host, buffer, first.length, rows, pitch});
        at += rows;
        for (size_t index = first.first; index < spans_[at - 1].end; ++index) {
            const Range& range = ranges_[index];
            add_to_table(is_buffered ? buffer : range.host, range, is_load);
            if (is_buffered) buffer += range.length;
        }
    }
    ranges_.clear();
    bytes_ = 0;
}

void Batch::collect_spans() {
    spans_.clear();
    uintptr_t chunk_end = 0;
    for (size_t index = 0; index < ranges_.size(); ++index) {
        const Range& range = ranges_[index];
        const bool is_adjacent = !spans_.empty() && spans_.back().host + spans_.back().length == range.host;
        if (is_adjacent && range.host < chunk_end) {
            spans_.back().length += range.length;
            spans_.back().end = index + 1;
        } else {
            spans_.push_back({range.host, range.length, index, index + 1});
            chunk_end = host_.chunk_end(range.host);
        }
    }
}

// Returns how many spans one transfer can move as its rows, beginning with the given one.
size_t Batch::count_rows(size_t first_span) const {
    if (first_span + kRowsMin > spans_.size()) return 1;
    const Span& first = spans_[first_span];
    const uintptr_t second = spans_[first_span + 1].host;
    if (second < first.host + first.length || second - first.host > kPitchMax) return 1;
    const size_t pitch = second - first.host;
    const uintptr_t chunk_end = host_.chunk_end(first.host);
    size_t rows = 1;
    for (; first_span + rows < spans_.size(); ++rows) {
        const Span& next = spans_[first_span + rows];
        const bool is_row = next.length == first.length && next.host == first.host + rows * pitch;
        if (!is_row || next.host >= chunk_end) break;
    }
    return rows >= kRowsMin ? rows : 1;
}

// `outside` is the address of the range's other side: in the buffer, or in host memory.
void Batch::add_to_table(uintptr_t outside, const Range& range, bool is_load) {
    const uintptr_t to = is_load ? range.device : outside;
    const uintptr_t from = is_load ? outside : range.device;
    for (size_t done = 0; done < range.length; done += kKernelRangeBytesMax)
        table.push_back({to + done, from + done, std::min(kKernelRangeBytesMax, range.length - done)});
}

}  // namespace p2pkv::gpu
