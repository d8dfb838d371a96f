// A stand-in for the CUDA runtime and driver, preloaded as libcuda.so.1. __init__.py lists its rules.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <sys/mman.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

// p2pkv's kernel, compiled for the CPU.
namespace kernel {
uint3 threadIdx, blockIdx, blockDim, gridDim;
#include "p2pkv/connectors/gpu/copy_ranges.cu"
}  // namespace kernel

namespace {

constexpr int kDevices = 8;
constexpr size_t kDeviceBytes = size_t{128} << 30;
constexpr size_t kAddressBytes = 16 * kDeviceBytes;  // of each device; addresses are never reused
constexpr size_t kRegisteredPerTableByte = 1 / GPU_SHARE;
constexpr size_t kRegistrationBytesMax = (size_t{512} << 30) - 1;
constexpr size_t kHandles = (size_t{1} << 19) / kDevices;  // one worker's share of the node's
constexpr char kCopyKernel[] = "p2pkv_copy_ranges";

using Clock = std::chrono::steady_clock;

struct Copy {
    uintptr_t to, from;
    size_t length;
};

// An operation returns false if it cannot run yet.
struct Stream {
    int device = 0;
    std::deque<std::function<bool()>> queue;
    uint64_t queued = 0, finished = 0;
    bool held = false;
};

struct Event {
    Stream* stream = nullptr;
    uint64_t position = 0;
    bool queried = false;
    Clock::time_point recorded;
};

// Mirrored by Counters in __init__.py.
struct Counters {
    uint64_t contexts, registered_bytes, largest_registration, longest_lock_hold_us;
    uint64_t dma_copies, dma_bytes, kernel_copies, kernel_bytes, pageable_bytes, launches, handles;
};

struct Driver {
    Driver() {
        for (int index = 0; index < kDevices; ++index) default_streams[index].device = index;
    }
    static uintptr_t reserve(int access) {
        const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        return reinterpret_cast<uintptr_t>(mmap(nullptr, kDevices * kAddressBytes, access, flags, -1, 0));
    }

    std::mutex mutex;
    std::condition_variable released;
    // Programs get addresses in the first range, which the CPU cannot access. The bytes are in the second.
    const uintptr_t addresses = reserve(PROT_NONE), contents = reserve(PROT_READ | PROT_WRITE);
    size_t next_free[kDevices] = {}, allocated[kDevices] = {};
    std::map<uintptr_t, size_t> allocations, pinned;
    size_t physical_allocations = 0;
    Stream default_streams[kDevices];
    std::vector<Stream*> streams;
    Stream* capturing = nullptr;
    bool capture_is_global = false, capture_invalidated = false;
    size_t registration_limit = SIZE_MAX;
    double time_scale = 1.0;
    Counters counters = {};
    std::string violations;
};

// Never destroyed: threads may still call during exit.
Driver& driver() {
    static Driver* const instance = new Driver;
    return *instance;
}

thread_local int current_device = 0;
thread_local bool has_context = false;
thread_local cudaError_t last_error = cudaSuccess;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

cudaError_t fail(cudaError_t error) { return last_error = error; }

cudaError_t violate(const std::string& what, cudaError_t error = cudaErrorInvalidValue) {
    if (driver().violations.size() < 4096) driver().violations += what + "\n";
    return fail(error);
}

// Holds the driver's lock, and creates a context on the thread's device.
struct Call : std::unique_lock<std::mutex> {
    Call() : unique_lock(driver().mutex) {
        driver().counters.contexts |= 1u << current_device;
        has_context = true;
    }
};

bool breaks_capture(const char* call) {
    Driver& d = driver();
    if (!d.capturing || !d.capture_is_global || capture_mode != cudaStreamCaptureModeGlobal) return false;
    d.capture_invalidated = true;
    violate(std::string(call) + " invalidated a graph capture");
    return true;
}

#define CALL_UNSAFE_IN_CAPTURE \
    Call call;                 \
    if (breaks_capture(__func__)) return fail(cudaErrorStreamCaptureUnsupported)

uintptr_t number(const void* pointer) { return reinterpret_cast<uintptr_t>(pointer); }

int device_of(uintptr_t address) {
    const uintptr_t offset = address - driver().addresses;
    return offset < kDevices * kAddressBytes ? static_cast<int>(offset / kAddressBytes) : -1;
}

char* contents_of(uintptr_t address) {
    return reinterpret_cast<char*>(device_of(address) < 0 ? address : address - driver().addresses + driver().contents);
}

// The end of the pinned range that contains the address, or 0.
uintptr_t pinned_until(uintptr_t address) {
    auto range = driver().pinned.upper_bound(address);
    if (range == driver().pinned.begin()) return 0;
    --range;
    return address < range->first + range->second ? range->first + range->second : 0;
}

bool pageable(uintptr_t address) { return device_of(address) < 0 && !pinned_until(address); }

bool crosses_registration(uintptr_t address, size_t length) {
    if (device_of(address) >= 0) return false;
    if (const uintptr_t end = pinned_until(address)) return address + length > end;
    const auto next = driver().pinned.upper_bound(address);
    return next != driver().pinned.end() && next->first < address + length;
}

bool kernel_can_access(int device, uintptr_t address, size_t length) {
    if (device_of(address) >= 0) return device_of(address) == device;
    for (const uintptr_t end = address + length; address < end;)
        if (!(address = pinned_until(address))) return false;
    return true;
}

Stream* stream_of(const void* handle) {
    if (number(handle) <= number(cudaStreamPerThread)) return &driver().default_streams[current_device];
    return static_cast<Stream*>(const_cast<void*>(handle));
}

void enqueue(Stream* stream, std::function<void()> work) {
    stream->queue.push_back([work = std::move(work)] { return work(), true; });
    ++stream->queued;
}

// Runs a stream up to a position. Returns false if it is held, or depends on a stream that is.
bool advance(Stream* stream, uint64_t position) {
    for (; stream && stream->finished < position; ++stream->finished, stream->queue.pop_front())
        if (stream->held || !stream->queue.front()()) return false;
    return true;
}

cudaError_t wait_for(Call& call, Stream* stream, uint64_t position) {
    driver().released.wait(call, [=] { return advance(stream, position); });
    return cudaSuccess;
}

void run_copy(const Copy& copy) { std::memcpy(contents_of(copy.to), contents_of(copy.from), copy.length); }

void run_in_kernel(int device, const Copy& copy) {
    if (kernel_can_access(device, copy.to, copy.length) && kernel_can_access(device, copy.from, copy.length)) {
        run_copy(copy);
    } else {
        violate("a kernel accessed pageable memory, or another device's");
    }
}

cudaError_t enqueue_dma(Stream* stream, std::vector<Copy> copies) {
    Counters& counters = driver().counters;
    for (const Copy& copy : copies) {
        if (crosses_registration(copy.to, copy.length) || crosses_registration(copy.from, copy.length))
            return violate("a copy crosses the boundary of a registration");
        counters.dma_copies += 1;
        counters.dma_bytes += copy.length;
        if (pageable(copy.to) || pageable(copy.from)) counters.pageable_bytes += copy.length;
    }
    enqueue(stream, [copies = std::move(copies)] { std::for_each(copies.begin(), copies.end(), run_copy); });
    return cudaSuccess;
}

size_t handles_in_use() { return driver().allocations.size() + driver().pinned.size() + driver().physical_allocations; }

bool take_device_memory(size_t length) {
    if (handles_in_use() >= kHandles) return false;
    size_t& allocated = driver().allocated[current_device];
    return length <= kDeviceBytes - allocated && (allocated += length, true);
}

// Returns 0 if the device has no addresses left.
uintptr_t take_addresses(size_t length) {
    size_t& next = driver().next_free[current_device];
    if (length > kAddressBytes - next) return 0;
    return driver().addresses + current_device * kAddressBytes + std::exchange(next, next + length);
}

void hold_lock_to_pin(size_t length) {
    const double seconds = static_cast<double>(length) * REGISTRATION_S_PER_BYTE;
    uint64_t& longest = driver().counters.longest_lock_hold_us;
    longest = std::max(longest, static_cast<uint64_t>(seconds * 1e6));
    std::this_thread::sleep_for(std::chrono::duration<double>(seconds * driver().time_scale));
}

CUresult memcpy_batch(uintptr_t* to, uintptr_t* from, size_t* lengths, size_t count, CUmemcpyAttributes* attributes,
                      size_t* firsts, size_t attribute_count, CUstream stream) {
    if (!has_context) return CUresult(violate("a batched copy on a thread without a context"));
    Call call;
    if (!count || attribute_count != 1 || firsts[0]) return CUresult(violate("a batched copy is empty, or has several attributes"));
    // Kernels may still write device memory. vLLM's offloading reads host memory in any order, which is safe.
    const bool reads_device = std::any_of(from, from + count, [](uintptr_t address) { return device_of(address) >= 0; });
    if (reads_device && attributes->srcAccessOrder != CU_MEMCPY_SRC_ACCESS_ORDER_STREAM)
        return CUresult(violate("a batched copy from a device is not in stream order"));
    if (number(stream) <= number(cudaStreamLegacy)) return CUresult(violate("a batched copy on the default stream"));
    std::vector<Copy> copies(count);
    for (size_t n = 0; n < count; ++n) copies[n] = {to[n], from[n], lengths[n]};
    return CUresult(enqueue_dma(stream_of(stream), std::move(copies)));
}

CUresult memcpy_batch_12080(uintptr_t* to, uintptr_t* from, size_t* lengths, size_t count, CUmemcpyAttributes* attributes,
                            size_t* firsts, size_t attribute_count, size_t*, CUstream stream) {
    return memcpy_batch(to, from, lengths, count, attributes, firsts, attribute_count, stream);
}

CUresult memcpy_batch_13000(uintptr_t* to, uintptr_t* from, size_t* lengths, size_t count, CUmemcpyAttributes* attributes,
                            size_t* firsts, size_t attribute_count, CUstream stream) {
    return memcpy_batch(to, from, lengths, count, attributes, firsts, attribute_count, stream);
}

}  // namespace

extern "C" {

// --- controls for tests

void standin_counters(Counters* counters) {
    std::lock_guard lock(driver().mutex);
    *counters = driver().counters;
    counters->handles = handles_in_use();
}

// Resets what accumulates, and returns the violations since the last reset.
void standin_reset(char* violations, size_t size) {
    Driver& d = driver();
    std::lock_guard lock(d.mutex);
    std::snprintf(violations, size, "%s", d.violations.c_str());
    d.violations.clear();
    d.counters = {.contexts = d.counters.contexts, .registered_bytes = d.counters.registered_bytes};
}

void standin_configure(double time_scale, size_t registration_limit) {
    std::lock_guard lock(driver().mutex);
    driver().time_scale = time_scale;
    driver().registration_limit = registration_limit;
}

void standin_hold(Stream* stream, int device, bool held) {
    std::lock_guard lock(driver().mutex);
    (stream ? stream : &driver().default_streams[device])->held = held;
    driver().released.notify_all();
}

// A kernel of the test's own, such as a model's. It may access any host memory.
void standin_launch_copies(Stream* stream, const Copy* rows, size_t count) {
    Call call;
    enqueue(stream_of(stream), [all = std::vector(rows, rows + count)] { std::for_each(all.begin(), all.end(), run_copy); });
}

// A kernel that copies rows. An index (of int64, on the device) maps row n on its side; without one it is n.
void standin_launch_rows(Stream* handle, size_t count, size_t length, uintptr_t to, size_t to_stride, uintptr_t to_index,
                         uintptr_t from, size_t from_stride, uintptr_t from_index) {
    Call call;
    Stream* stream = stream_of(handle);
    if (stream->device != current_device) violate("a kernel was launched on another device's stream");
    ++driver().counters.launches;
    enqueue(stream, [=] {
        const auto row = [](uintptr_t index, size_t n) { return index ? reinterpret_cast<size_t*>(contents_of(index))[n] : n; };
        for (size_t n = 0; n < count; ++n)
            run_in_kernel(stream->device, {to + row(to_index, n) * to_stride, from + row(from_index, n) * from_stride, length});
    });
}

// --- runtime: devices and errors

cudaError_t cudaGetDeviceCount(int* count) { return *count = kDevices, cudaSuccess; }
cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDA_VERSION, cudaSuccess; }
cudaError_t cudaGetDevice(int* index) { return *index = current_device, cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return last_error; }
cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = 0, cudaSuccess; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* most) { return *least = 0, *most = -5, cudaSuccess; }

cudaError_t cudaSetDevice(int index) {
    if (index < 0 || index >= kDevices) return fail(cudaErrorInvalidDevice);
    current_device = index;
    Call call;
    return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
    *properties = {};
    std::strcpy(properties->name, "CUDA stand-in");
    properties->major = 9;
    properties->totalGlobalMem = kDeviceBytes;
    properties->multiProcessorCount = 132;
    properties->warpSize = 32;
    properties->pciBusID = 0x18 + index;
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
    switch (attribute) {
        case cudaDevAttrComputeCapabilityMajor: *value = 9; break;
        case cudaDevAttrMultiProcessorCount: *value = 132; break;
        case cudaDevAttrWarpSize: *value = 32; break;
        case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = 227 << 10; break;
        case cudaDevAttrHostRegisterReadOnlySupported:
        case cudaDevAttrCanUseHostPointerForRegisteredMem: *value = 1; break;
        default: *value = 0;
    }
    return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
    CALL_UNSAFE_IN_CAPTURE;
    std::vector<Stream*> streams = driver().streams;
    streams.push_back(stream_of(nullptr));
    for (Stream* stream : streams)
        if (stream->device == current_device) wait_for(call, stream, stream->queued);
    return cudaSuccess;
}

// --- runtime: memory

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
    Call call;
    return *free = kDeviceBytes - driver().allocated[current_device], *total = kDeviceBytes, cudaSuccess;
}

cudaError_t cudaMalloc(void** pointer, size_t length) {
    CALL_UNSAFE_IN_CAPTURE;
    Driver& d = driver();
    length = (length + 4095) & ~size_t{4095};
    const uintptr_t address = take_addresses(length);
    if (!address || !take_device_memory(length)) return fail(cudaErrorMemoryAllocation);
    d.allocations[address] = length;
    return *pointer = reinterpret_cast<void*>(address), cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
    if (const cudaError_t error = cudaDeviceSynchronize()) return error;
    Call call;
    if (auto allocation = driver().allocations.extract(number(pointer))) {
        driver().allocated[device_of(allocation.key())] -= allocation.mapped();
        madvise(contents_of(allocation.key()), allocation.mapped(), MADV_DONTNEED);
    }
    return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** pointer, size_t length, unsigned) {
    CALL_UNSAFE_IN_CAPTURE;
    hold_lock_to_pin(length);
    *pointer = mmap(nullptr, length, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (*pointer == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
    driver().pinned[number(*pointer)] = length;
    return cudaSuccess;
}

cudaError_t cudaFreeHost(void* pointer) {
    CALL_UNSAFE_IN_CAPTURE;
    if (auto range = driver().pinned.extract(number(pointer))) munmap(pointer, range.mapped());
    return cudaSuccess;
}

cudaError_t cudaHostRegister(void* pointer, size_t length, unsigned) {
    CALL_UNSAFE_IN_CAPTURE;
    Counters& counters = driver().counters;
    counters.largest_registration = std::max(counters.largest_registration, length);
    if (length > kRegistrationBytesMax || counters.registered_bytes + length > driver().registration_limit)
        return fail(cudaErrorMemoryAllocation);
    if (pinned_until(number(pointer)) || crosses_registration(number(pointer), length))
        return violate("memory was registered twice", cudaErrorHostMemoryAlreadyRegistered);
    if (!take_device_memory(length / kRegisteredPerTableByte)) return fail(cudaErrorMemoryAllocation);
    hold_lock_to_pin(length);
    counters.registered_bytes += driver().pinned[number(pointer)] = length;
    return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* pointer) {
    CALL_UNSAFE_IN_CAPTURE;
    auto range = driver().pinned.extract(number(pointer));
    if (!range) return violate("memory was unregistered without being registered", cudaErrorHostMemoryNotRegistered);
    hold_lock_to_pin(range.mapped());
    driver().allocated[current_device] -= range.mapped() / kRegisteredPerTableByte;
    driver().counters.registered_bytes -= range.mapped();
    return cudaSuccess;
}

cudaError_t cudaHostGetDevicePointer(void** on_device, void* pointer, unsigned) {
    Call call;
    return pageable(number(pointer)) ? fail(cudaErrorInvalidValue) : (*on_device = pointer, cudaSuccess);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
    std::lock_guard lock(driver().mutex);
    *attributes = {};
    attributes->device = device_of(number(pointer));
    attributes->type = attributes->device >= 0       ? cudaMemoryTypeDevice
                       : pageable(number(pointer)) ? cudaMemoryTypeUnregistered
                                                   : cudaMemoryTypeHost;
    return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t length, cudaMemcpyKind, cudaStream_t handle) {
    Call call;
    Stream* stream = stream_of(handle);
    if (pageable(number(from)) && !crosses_registration(number(from), length)) {  // the source is read before returning
        const auto* bytes = static_cast<const char*>(from);
        driver().counters.pageable_bytes += length;
        enqueue(stream, [to, staged = std::vector(bytes, bytes + length)] {
            run_copy({number(to), number(staged.data()), staged.size()});
        });
        return cudaSuccess;
    }
    if (const cudaError_t error = enqueue_dma(stream, {{number(to), number(from), length}})) return error;
    return pageable(number(to)) ? wait_for(call, stream, stream->queued) : cudaSuccess;
}

cudaError_t cudaMemcpy2DAsync(void* to, size_t to_pitch, const void* from, size_t from_pitch, size_t width, size_t rows,
                              cudaMemcpyKind, cudaStream_t handle) {
    Call call;
    if (width > std::min(to_pitch, from_pitch) || std::max(to_pitch, from_pitch) > INT32_MAX) return violate("a pitch is invalid");
    const auto crosses = [&](const void* first, size_t pitch) { return crosses_registration(number(first), (rows - 1) * pitch + width); };
    if (crosses(to, to_pitch) || crosses(from, from_pitch)) return violate("a copy crosses the boundary of a registration");
    std::vector<Copy> copies(rows);
    for (size_t row = 0; row < rows; ++row) copies[row] = {number(to) + row * to_pitch, number(from) + row * from_pitch, width};
    const cudaError_t error = enqueue_dma(stream_of(handle), std::move(copies));
    driver().counters.dma_copies -= rows - 1;
    return error;
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t length, cudaStream_t stream) {
    Call call;
    return enqueue(stream_of(stream), [=] { std::memset(contents_of(number(to)), value, length); }), cudaSuccess;
}

// --- runtime: streams, events and graph capture

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
    Call call;
    driver().streams.push_back(new Stream{.device = current_device});
    return *stream = reinterpret_cast<cudaStream_t>(driver().streams.back()), cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    CALL_UNSAFE_IN_CAPTURE;
    return wait_for(call, stream_of(stream), stream_of(stream)->queued);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned) {
    Call call;
    Stream* stream = stream_of(handle);
    stream->queue.push_back([awaited = *reinterpret_cast<Event*>(event)] { return advance(awaited.stream, awaited.position); });
    ++stream->queued;
    return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
    Call call;
    return *event = reinterpret_cast<cudaEvent_t>(new Event), cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
    Call call;
    return delete reinterpret_cast<Event*>(event), cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
    Call call;
    Stream* stream = stream_of(handle);
    return *reinterpret_cast<Event*>(event) = {stream, stream->queued, false, Clock::now()}, cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaEventSynchronize(cudaEvent_t handle) {
    CALL_UNSAFE_IN_CAPTURE;
    const Event event = *reinterpret_cast<Event*>(handle);
    return wait_for(call, event.stream, event.position);
}

cudaError_t cudaEventQuery(cudaEvent_t handle) {
    CALL_UNSAFE_IN_CAPTURE;
    Event& event = *reinterpret_cast<Event*>(handle);
    if (!event.stream || event.stream->finished >= event.position) return cudaSuccess;
    return std::exchange(event.queried, true) && advance(event.stream, event.position) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
    Call call;
    const Event &first = *reinterpret_cast<Event*>(start), &last = *reinterpret_cast<Event*>(end);
    if (first.stream->finished < first.position || last.stream->finished < last.position) return fail(cudaErrorNotReady);
    return *ms = std::chrono::duration<float, std::milli>(last.recorded - first.recorded).count(), cudaSuccess;
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
    return std::swap(*mode, capture_mode), cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
    Call call;
    driver().capturing = stream_of(stream);
    driver().capture_is_global = mode == cudaStreamCaptureModeGlobal;
    driver().capture_invalidated = false;
    return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t, cudaGraph_t*) {
    Call call;
    driver().capturing = nullptr;
    return driver().capture_invalidated ? cudaErrorStreamCaptureInvalidated : cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
    Call call;
    *status = stream_of(stream) == driver().capturing ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

// --- driver: what PyTorch and Triton's launcher call

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }
CUresult cuDriverGetVersion(int* version) { return CUresult(cudaDriverGetVersion(version)); }
CUresult cuDeviceGetCount(int* count) { return CUresult(cudaGetDeviceCount(count)); }
CUresult cuDeviceGet(CUdevice* device, int index) { return *device = index, CUDA_SUCCESS; }
CUresult cuCtxGetDevice(CUdevice* device) { return *device = current_device, CUDA_SUCCESS; }
CUresult cuGetErrorString(CUresult, const char** text) { return *text = "rejected by the CUDA stand-in", CUDA_SUCCESS; }

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
    return CUresult(cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), device));
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
    std::lock_guard lock(driver().mutex);
    return *flags = 0, *active = driver().counters.contexts >> device & 1, CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
    return *context = reinterpret_cast<CUcontext>(&driver().default_streams[device]), CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
    return has_context ? cuDevicePrimaryCtxRetain(context, current_device) : (*context = nullptr, CUDA_SUCCESS);
}

CUresult cuCtxSetCurrent(CUcontext context) { return CUresult(cudaSetDevice(reinterpret_cast<Stream*>(context)->device)); }

CUresult cuPointerGetAttribute(void* value, CUpointer_attribute attribute, CUdeviceptr address) {
    if (attribute != CU_POINTER_ATTRIBUTE_DEVICE_POINTER) return CUDA_ERROR_NOT_SUPPORTED;
    std::lock_guard lock(driver().mutex);
    return pageable(address) ? CUDA_ERROR_INVALID_VALUE : (*static_cast<CUdeviceptr*>(value) = address, CUDA_SUCCESS);
}

// A module's handle is the index of its device plus one, and so is that of its kernel.
CUresult cuModuleLoadData(CUmodule* module, const void*) {
    Call call;
    if (breaks_capture(__func__)) return CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED;
    return *module = reinterpret_cast<CUmodule>(uintptr_t(current_device) + 1), CUDA_SUCCESS;
}

CUresult cuModuleUnload(CUmodule) { return CUDA_SUCCESS; }

CUresult cuModuleGetFunction(CUfunction* function, CUmodule module, const char* name) {
    if (std::strcmp(name, kCopyKernel) != 0) return CUDA_ERROR_NOT_FOUND;
    return *function = reinterpret_cast<CUfunction>(module), CUDA_SUCCESS;
}

CUresult cuFuncGetAttribute(int* value, CUfunction_attribute attribute, CUfunction) {
    return *value = attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? 1024 : 0, CUDA_SUCCESS;
}

// Runs p2pkv's kernel on the CPU, thread by thread, once its table has passed the checks.
CUresult cuLaunchKernel(CUfunction function, unsigned blocks, unsigned, unsigned, unsigned threads, unsigned, unsigned, unsigned,
                        CUstream handle, void** parameters, void**) {
    Call call;
    Stream* stream = stream_of(handle);
    if (stream->device != current_device || number(function) != uintptr_t(current_device) + 1)
        return CUresult(violate("a kernel was launched on another device's stream"));
    const auto* table = reinterpret_cast<const Copy*>(contents_of(*static_cast<uintptr_t*>(parameters[0])));
    ++driver().counters.launches;
    enqueue(stream, [=, count = *static_cast<unsigned*>(parameters[1])] {
        std::vector<kernel::Range> ranges;
        for (const Copy& copy : std::vector(table, table + count)) {
            if (!kernel_can_access(stream->device, copy.to, copy.length) || !kernel_can_access(stream->device, copy.from, copy.length))
                return void(violate("a kernel accessed pageable memory, or another device's"));
            ranges.push_back({number(contents_of(copy.to)), number(contents_of(copy.from)), copy.length});
            driver().counters.kernel_copies += 1;
            driver().counters.kernel_bytes += copy.length;
        }
        kernel::gridDim.x = blocks;
        kernel::blockDim.x = threads;
        for (kernel::blockIdx.x = 0; kernel::blockIdx.x < blocks; ++kernel::blockIdx.x)
            for (kernel::threadIdx.x = 0; kernel::threadIdx.x < threads; ++kernel::threadIdx.x) kernel::p2pkv_copy_ranges(ranges.data(), count);
    });
    return CUDA_SUCCESS;
}

CUresult cuGetProcAddress(const char* name, void** function, int version, cuuint64_t, CUdriverProcAddressQueryResult* found) {
    static const std::map<std::string, void*> known = {
        {"cuCtxGetCurrent", reinterpret_cast<void*>(cuCtxGetCurrent)},
        {"cuCtxSetCurrent", reinterpret_cast<void*>(cuCtxSetCurrent)},
        {"cuDeviceGetAttribute", reinterpret_cast<void*>(cuDeviceGetAttribute)},
        {"cuDevicePrimaryCtxGetState", reinterpret_cast<void*>(cuDevicePrimaryCtxGetState)},
        {"cuDevicePrimaryCtxRetain", reinterpret_cast<void*>(cuDevicePrimaryCtxRetain)},
    };
    *function = known.contains(name) ? known.at(name) : nullptr;
    if (std::strcmp(name, "cuMemcpyBatchAsync") == 0)
        *function = version < 13000 ? reinterpret_cast<void*>(memcpy_batch_12080) : reinterpret_cast<void*>(memcpy_batch_13000);
    if (found) *found = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
    return CUDA_SUCCESS;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned version, unsigned long long,
                                             cudaDriverEntryPointQueryResult* found) {
    auto* result = reinterpret_cast<CUdriverProcAddressQueryResult*>(found);
    return cudaError_t(cuGetProcAddress(name, function, static_cast<int>(version), 0, result));
}

// --- driver: virtual memory, for vLLM's extensible KV cache. An allocation's handle is its size.

CUresult cuMemGetAllocationGranularity(size_t* bytes, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
    return *bytes = 2 << 20, CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t length, size_t, CUdeviceptr, unsigned long long) {
    Call call;
    return (*address = take_addresses(length)) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t length, const CUmemAllocationProp*, unsigned long long) {
    Call call;
    if (!take_device_memory(*handle = length)) return CUDA_ERROR_OUT_OF_MEMORY;
    ++driver().physical_allocations;
    return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
    Call call;
    --driver().physical_allocations;
    return driver().allocated[current_device] -= handle, CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr, size_t, size_t, CUmemGenericAllocationHandle, unsigned long long) { return CUDA_SUCCESS; }
CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) { return CUDA_SUCCESS; }
CUresult cuMemUnmap(CUdeviceptr, size_t) { return CUDA_SUCCESS; }
CUresult cuMemAddressFree(CUdeviceptr, size_t) { return CUDA_SUCCESS; }

// Linked against, but not used.
#define UNSUPPORTED(name)                     \
    CUresult unsupported_##name() asm(#name); \
    CUresult unsupported_##name() { return CUDA_ERROR_NOT_SUPPORTED; }
UNSUPPORTED(cuCtxGetLimit)
UNSUPPORTED(cuCtxSetLimit)
UNSUPPORTED(cuFuncSetAttribute)
UNSUPPORTED(cuFuncSetCacheConfig)
UNSUPPORTED(cuGetExportTable)
UNSUPPORTED(cuMemExportToShareableHandle)
UNSUPPORTED(cuMemImportFromShareableHandle)
UNSUPPORTED(cuTensorMapEncodeTiled)

}  // extern "C"
