// A stand-in for the CUDA runtime, its driver and NCCL, which is preloaded under PyTorch's CUDA build.
//
// Device memory is host memory, kernels do nothing, and all calls are synchronous and counted. See
// cuda_stand_in.py, which builds it.
#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>

// In the order of cuda_stand_in.COUNTERS.
enum Counter { launches, waits, uploaded_bytes, downloaded_bytes, nccl_bytes, own_ns, counter_count };

extern "C" {
extern long stand_in_counts[counter_count];
// If 0, device memory is never touched, so that models of any size fit, and downloads yield zeros.
extern int stand_in_moves_data;
extern size_t stand_in_capacity;  // of a device, in bytes
}

inline void count(Counter counter, long amount = 1) {
  __atomic_fetch_add(&stand_in_counts[counter], amount, __ATOMIC_RELAXED);
}

constexpr int pinned = -1;
constexpr int pageable = -2;

// Returns the device of an address, or one of the two constants.
int location_of(const void* address);
int device_of(cudaStream_t stream);
int current_device();
double now_s();
