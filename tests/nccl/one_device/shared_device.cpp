// SPDX-License-Identifier: Apache-2.0

//! @file
//! Presents the first CUDA device as eight to a program that loads this before the CUDA runtime.

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <unistd.h>

#include <cstdlib>
#include <string>

namespace {

constexpr int presented_devices = 8;

template <class Function>
Function* next(char const* name) {
  return reinterpret_cast<Function*>(dlsym(RTLD_NEXT, name));
}

int real_device(int device) { return device > 0 && device < presented_devices ? 0 : device; }

thread_local int current_device = 0;

//! NCCL refuses two ranks on one device, unless their host IDs differ. They then use sockets.
[[gnu::constructor]] void take_own_host_id() {
  setenv("NCCL_HOSTID", ("process" + std::to_string(getpid())).c_str(), 1);
}

}  // namespace

//! scape::testing::shares_device() looks for this symbol.
extern "C" void scape_shares_device() {}  // NOLINT(misc-use-internal-linkage)

cudaError_t cudaGetDeviceCount(int* count) {
  static auto* const real = next<cudaError_t(int*)>("cudaGetDeviceCount");
  auto const status = real(count);
  if (status == cudaSuccess) *count = presented_devices;
  return status;
}

cudaError_t cudaSetDevice(int device) {
  static auto* const real = next<cudaError_t(int)>("cudaSetDevice");
  auto const status = real(real_device(device));
  if (status == cudaSuccess) current_device = device;
  return status;
}

// scape keeps its fault flags by device, so ranks in one process must see different numbers.
#ifdef SCAPE_TEST_THREAD_RANKS

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

#if CUDART_VERSION >= 12080
cudaError_t cudaStreamGetDevice(cudaStream_t /*hStream*/, int* device) {
  return cudaGetDevice(device);
}
#endif

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attr, int device) {
  static auto* const real = next<cudaError_t(int*, cudaDeviceAttr, int)>("cudaDeviceGetAttribute");
  return real(value, attr, real_device(device));
}

#endif
