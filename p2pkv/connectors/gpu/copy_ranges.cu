// Copies the byte ranges of a table. Each warp takes one range at a time.

struct Range {
    unsigned long long to, from, length;
};

struct alignas(16) Vector {
    unsigned long long low, high;
};

constexpr unsigned kWarpThreads = 32;
constexpr unsigned kLoadsInFlight = 4;  // per thread, to hide the latency of memory

template <class Word>
__device__ void copy_words(const Range& range, unsigned lane) {
    Word* const to = reinterpret_cast<Word*>(range.to);
    const Word* const from = reinterpret_cast<const Word*>(range.from);
    const unsigned count = range.length / sizeof(Word);
    for (unsigned first = lane; first < count; first += kLoadsInFlight * kWarpThreads) {
        Word words[kLoadsInFlight];
        for (unsigned n = 0; n < kLoadsInFlight; ++n)
            if (first + n * kWarpThreads < count) words[n] = from[first + n * kWarpThreads];
        for (unsigned n = 0; n < kLoadsInFlight; ++n)
            if (first + n * kWarpThreads < count) to[first + n * kWarpThreads] = words[n];
    }
}

extern "C" __global__ void p2pkv_copy_ranges(const Range* table, unsigned count) {
    const unsigned thread = blockIdx.x * blockDim.x + threadIdx.x;
    const unsigned warps = gridDim.x * blockDim.x / kWarpThreads;
    const unsigned lane = thread % kWarpThreads;
    for (unsigned index = thread / kWarpThreads; index < count; index += warps) {
        const Range range = table[index];
        const unsigned long long low_bits = range.to | range.from | range.length;
        if (low_bits % sizeof(Vector) == 0) {
            copy_words<Vector>(range, lane);
        } else if (low_bits % sizeof(unsigned) == 0) {
            copy_words<unsigned>(range, lane);
        } else {
            copy_words<unsigned char>(range, lane);
        }
    }
}
