// The CUDA runtime, and the few functions of the driver and of cuBLAS whose results are used.
#include <cuda.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <ctime>
#include <map>
#include <mutex>
#include <utility>

#include "stand_in.h"

long stand_in_counts[counter_count];
int stand_in_moves_data = 1;
size_t stand_in_capacity = size_t{80} << 30;

struct CUstream_st {
  int device;
};

struct CUevent_st {
  int device;
  bool is_timed;
  double recorded_s;
};

namespace {

constexpr int device_count = 16;
constexpr int version = CUDART_VERSION;
constexpr int multiprocessors = 108;
constexpr int shared_memory_bytes = 166912;

thread_local int device = 0;
thread_local cudaError_t last_error = cudaSuccess;
std::atomic<unsigned> contexts;  // a bit for each device that this process has used
std::atomic<size_t> used_bytes;

struct Allocation {
  size_t size;
  int location;
};

std::mutex mutex;
auto& allocations = *new std::map<const char*, Allocation>;  // PyTorch frees memory after exit()

void create_context() {
  contexts |= 1U << device;
}

cudaError_t require(bool condition, cudaError_t error = cudaErrorInvalidResourceHandle) {
  if (condition) return cudaSuccess;
  last_error = error;
  return error;
}

void remember(void* address, Allocation allocation) {
  create_context();
  const std::lock_guard lock(mutex);
  allocations[static_cast<char*>(address)] = allocation;
}

size_t forget(void* address) {
  const std::lock_guard lock(mutex);
  return allocations.extract(static_cast<char*>(address)).mapped().size;
}

void* allocate(size_t size, int location) {
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void* const address = mmap(nullptr, size + 1, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (address == MAP_FAILED) std::abort();
  remember(address, {size, location});
  return address;
}

size_t release(void* address) {
  if (address == nullptr) return 0;
  const size_t size = forget(address);
  munmap(address, size + 1);
  return size;
}

long clock_ns(clockid_t clock) {
  timespec time{};
  clock_gettime(clock, &time);
  return time.tv_sec * 1'000'000'000 + time.tv_nsec;
}

cudaError_t launch(cudaStream_t stream) {
  create_context();
  count(launches);
  return require(device_of(stream) == device);
}

cudaError_t wait() {
  create_context();
  count(waits);
  return cudaSuccess;
}

// Stores the result of a function that cannot fail.
template <class Value, class Status = cudaError_t>
Status give(Value* out, std::type_identity_t<Value> value, Status success = cudaSuccess) {
  if (out != nullptr) *out = value;
  return success;
}

int attribute_of(int attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return 8;
    case cudaDevAttrMultiProcessorCount: return multiprocessors;
    case cudaDevAttrWarpSize: return 32;
    case cudaDevAttrMaxThreadsPerBlock: return 1024;
    case cudaDevAttrMaxRegistersPerBlock: return 65536;
    case cudaDevAttrMaxGridDimX: return INT32_MAX;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return shared_memory_bytes;
    default: return 0;
  }
}

struct LaunchConfiguration {
  dim3 grid, block;
  size_t shared_bytes;
  void* stream;
};
thread_local LaunchConfiguration configuration;

int succeed() {
  return 0;
}

}  // namespace

int location_of(const void* address) {
  const auto* const byte = static_cast<const char*>(address);
  const std::lock_guard lock(mutex);
  auto next = allocations.upper_bound(byte);
  if (next == allocations.begin()) return pageable;
  const auto& [start, allocation] = *--next;
  return byte < start + allocation.size ? allocation.location : pageable;
}

int device_of(cudaStream_t stream) {
  const bool is_default = reinterpret_cast<std::uintptr_t>(stream) <= 2;
  return is_default ? device : stream->device;
}

int current_device() {
  create_context();
  return device;
}

double now_s() {
  return 1e-9 * static_cast<double>(clock_ns(CLOCK_MONOTONIC));
}

extern "C" {

// Kernels.

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, void* stream) {
  configuration = {grid, block, shared_bytes, stream};
  return 0;
}
int __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, void** stream) {
  *grid = configuration.grid;
  *block = configuration.block;
  *shared_bytes = configuration.shared_bytes;
  return give(stream, configuration.stream);
}
int __cudaGetKernel(void** kernel, void* function) {
  return give(kernel, function);
}
int __cudaLaunchKernel(void*, dim3, dim3, void**, size_t, cudaStream_t stream) {
  return launch(stream);
}
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t stream) {
  return launch(stream);
}
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void*, void**) {
  return launch(config->stream);
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t,
                                                                   unsigned) {
  return give(blocks, 2);
}
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->ptxVersion = 80;
  attributes->binaryVersion = 80;
  attributes->numRegs = 32;
  return cudaSuccess;
}

// Errors and devices.

cudaError_t cudaGetLastError() {
  return std::exchange(last_error, cudaSuccess);
}
cudaError_t cudaPeekAtLastError() {
  return last_error;
}
const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaErrorMemoryAllocation ? "out of memory" : "a stream or event of another device";
}
const char* cudaGetErrorName(cudaError_t error) {
  return cudaGetErrorString(error);
}
cudaError_t cudaGetDeviceCount(int* result) {
  return give(result, device_count);
}
cudaError_t cudaGetDevice(int* result) {
  return give(result, device);
}
cudaError_t cudaSetDevice(int selected) {
  device = selected;
  create_context();
  return cudaSuccess;
}
cudaError_t cudaDriverGetVersion(int* result) {
  return give(result, version);
}
cudaError_t cudaRuntimeGetVersion(int* result) {
  return give(result, version);
}
cudaError_t cudaDeviceGetAttribute(int* result, cudaDeviceAttr attribute, int) {
  return give(result, attribute_of(attribute));
}
cudaError_t cudaDeviceCanAccessPeer(int* result, int, int) {
  return give(result, 0);
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
  *properties = {};
  std::strcpy(properties->name, "A100 stand-in");
  properties->uuid.bytes[0] = static_cast<char>(index);
  properties->major = 8;
  properties->totalGlobalMem = stand_in_capacity;
  properties->multiProcessorCount = multiprocessors;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->maxBlocksPerMultiProcessor = 32;
  std::ranges::copy(std::initializer_list<int>{1024, 1024, 64}, properties->maxThreadsDim);
  std::ranges::copy(std::initializer_list<int>{INT32_MAX, 65535, 65535}, properties->maxGridSize);
  properties->regsPerBlock = 65536;
  properties->regsPerMultiprocessor = 65536;
  properties->sharedMemPerBlock = 49152;
  properties->sharedMemPerBlockOptin = shared_memory_bytes;
  properties->sharedMemPerMultiprocessor = shared_memory_bytes;
  properties->l2CacheSize = 40 << 20;
  properties->memoryBusWidth = 5120;
  properties->unifiedAddressing = 1;
  return cudaSuccess;
}

// Memory.

cudaError_t cudaMalloc(void** address, size_t size) {
  if (used_bytes + size > stand_in_capacity) return require(false, cudaErrorMemoryAllocation);
  used_bytes += size;
  return give(address, allocate(size, device));
}
cudaError_t cudaFree(void* address) {
  create_context();
  used_bytes -= release(address);
  return cudaSuccess;
}
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *total = stand_in_capacity;
  return give(free, stand_in_capacity - used_bytes);
}
cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) {
  return give(address, allocate(size, pinned));
}
cudaError_t cudaMallocHost(void** address, size_t size) {
  return cudaHostAlloc(address, size, 0);
}
cudaError_t cudaFreeHost(void* address) {
  release(address);
  return cudaSuccess;
}
cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
  remember(address, {size, pinned});
  return cudaSuccess;
}
cudaError_t cudaHostUnregister(void* address) {
  forget(address);
  return cudaSuccess;
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  *attributes = {};
  const int location = location_of(address);
  if (location == pageable) return cudaSuccess;
  attributes->type = location == pinned ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
  attributes->device = location == pinned ? device : location;
  attributes->devicePointer = const_cast<void*>(address);
  return cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind kind, cudaStream_t) {
  create_context();
  if (kind == cudaMemcpyHostToDevice) {
    count(uploaded_bytes, static_cast<long>(size));
  } else if (kind == cudaMemcpyDeviceToHost) {
    count(downloaded_bytes, static_cast<long>(size));
  } else {
    count(launches);
  }
  const long begin_ns = clock_ns(CLOCK_THREAD_CPUTIME_ID);
  if (stand_in_moves_data != 0) {
    std::memmove(to, from, size);
  } else if (kind == cudaMemcpyDeviceToHost) {
    std::memset(to, 0, size);
  }
  count(own_ns, clock_ns(CLOCK_THREAD_CPUTIME_ID) - begin_ns);
  return cudaSuccess;
}
cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  wait();
  return cudaMemcpyAsync(to, from, size, kind, nullptr);
}
cudaError_t cudaMemsetAsync(void* address, int value, size_t size, cudaStream_t) {
  count(launches);
  if (stand_in_moves_data != 0) std::memset(address, value, size);
  return cudaSuccess;
}

// Streams and events.

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  return give(stream, new CUstream_st{current_device()});
}
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) {
  return cudaStreamCreateWithPriority(stream, 0, 0);
}
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  return give(priority, 0);
}
cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  return give(highest, -5);
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  create_context();
  return give(status, cudaStreamCaptureStatusNone);
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, size_t*) {
  give(id, 0);
  return cudaStreamIsCapturing(stream, status);
}
cudaError_t cudaStreamSynchronize(cudaStream_t) {
  return wait();
}
cudaError_t cudaDeviceSynchronize() {
  return wait();
}
cudaError_t cudaEventSynchronize(cudaEvent_t) {
  return wait();
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  return give(event, new CUevent_st{current_device(), (flags & cudaEventDisableTiming) == 0, 0});
}
cudaError_t cudaEventCreate(cudaEvent_t* event) {
  return cudaEventCreateWithFlags(event, 0);
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  event->recorded_s = now_s();
  return require(device_of(stream) == event->device);
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  *milliseconds = static_cast<float>(1e3 * (end->recorded_s - begin->recorded_s));
  return require(begin->is_timed && end->is_timed);
}

// The driver, for PyTorch's checks of contexts and for Triton's launcher.

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  static void* const self = dlopen("libcuda.so.1", RTLD_NOW);
  void* const found = dlsym(self, name);
  *function = found != nullptr ? found : reinterpret_cast<void*>(succeed);
  return give(result, cudaDriverEntryPointSuccess);
}
CUresult cuDevicePrimaryCtxGetState(CUdevice index, unsigned* flags, int* is_active) {
  *flags = 0;
  return give(is_active, contexts >> index & 1, CUDA_SUCCESS);
}
CUresult cuCtxGetCurrent(CUcontext* context) {
  return give(context, reinterpret_cast<CUcontext>(std::intptr_t{device} + 1), CUDA_SUCCESS);
}
CUresult cuCtxGetDevice(CUdevice* result) {
  return give(result, device, CUDA_SUCCESS);
}
CUresult cuDeviceGet(CUdevice* result, int index) {
  return give(result, index, CUDA_SUCCESS);
}
CUresult cuDriverGetVersion(int* result) {
  return give(result, version, CUDA_SUCCESS);
}
CUresult cuDeviceGetAttribute(int* result, CUdevice_attribute attribute, CUdevice) {
  return give(result, attribute_of(attribute), CUDA_SUCCESS);
}
CUresult cuModuleLoadData(CUmodule* module, const void*) {
  return give(module, reinterpret_cast<CUmodule>(1), CUDA_SUCCESS);
}
CUresult cuModuleGetFunction(CUfunction* function, CUmodule, const char*) {
  return give(function, reinterpret_cast<CUfunction>(1), CUDA_SUCCESS);
}
CUresult cuFuncGetAttribute(int* result, CUfunction_attribute attribute, CUfunction) {
  return give(result, attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? 1024 : 0, CUDA_SUCCESS);
}
CUresult cuPointerGetAttribute(void* result, CUpointer_attribute, CUdeviceptr address) {
  const bool is_accessible = location_of(reinterpret_cast<void*>(address)) != pageable;
  return give(static_cast<CUdeviceptr*>(result), address,
              is_accessible ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE);
}
CUresult cuPointerGetAttributes(unsigned size, CUpointer_attribute* attributes, void** results,
                                CUdeviceptr address) {
  const bool is_accessible = location_of(reinterpret_cast<void*>(address)) != pageable;
  for (unsigned k = 0; k < size; ++k) {
    if (attributes[k] == CU_POINTER_ATTRIBUTE_DEVICE_POINTER)
      *static_cast<CUdeviceptr*>(results[k]) = is_accessible ? address : 0;
    if (attributes[k] == CU_POINTER_ATTRIBUTE_MEMORY_TYPE)
      *static_cast<unsigned*>(results[k]) = is_accessible ? CU_MEMORYTYPE_DEVICE : 0;
  }
  return CUDA_SUCCESS;
}
CUresult cuLaunchKernelEx(const CUlaunchConfig*, CUfunction, void**, void**) {
  count(launches);
  return CUDA_SUCCESS;
}
CUresult cuLaunchKernel(CUfunction, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned,
                        CUstream, void**, void**) {
  count(launches);
  return CUDA_SUCCESS;
}
int cublasCreate_v2(void** handle) {
  return give(handle, &contexts);
}
int cublasLtCreate(void** handle) {
  return give(handle, &contexts);
}
}
