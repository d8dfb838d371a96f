// A stand-in for libnvidia-ml.so.1: enough for vLLM to select its CUDA platform. A handle is a device's index plus one.
#include <cstdint>
#include <cstdio>

namespace {
constexpr unsigned kDevices = 8;
constexpr unsigned long long kDeviceBytes = 128ull << 30;
constexpr int kSuccess = 0, kInvalidArgument = 2;
}  // namespace

extern "C" {

int nvmlInit() { return kSuccess; }
int nvmlInit_v2() { return kSuccess; }
int nvmlInitWithFlags(unsigned) { return kSuccess; }
int nvmlShutdown() { return kSuccess; }
int nvmlDeviceGetCount_v2(unsigned* count) { return *count = kDevices, kSuccess; }
int nvmlDeviceGetCudaComputeCapability(uintptr_t, int* major, int* minor) { return *major = 9, *minor = 0, kSuccess; }
int nvmlDeviceGetName(uintptr_t, char* name, unsigned size) { return std::snprintf(name, size, "CUDA stand-in"), kSuccess; }

int nvmlDeviceGetHandleByIndex_v2(unsigned index, uintptr_t* handle) {
    return index < kDevices ? (*handle = index + 1, kSuccess) : kInvalidArgument;
}

int nvmlDeviceGetMemoryInfo(uintptr_t, unsigned long long total_free_used[3]) {
    total_free_used[0] = total_free_used[1] = kDeviceBytes;
    total_free_used[2] = 0;
    return kSuccess;
}

}  // extern "C"
