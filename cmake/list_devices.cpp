// SPDX-License-Identifier: Apache-2.0

//! @file
//! Lists the devices as the CUDA runtime sees them, for gpu.sh. Fails if there is none.

#include <cuda_runtime_api.h>

#include <cstdio>

#include "support/devices.hpp"

int main() {
  int count = 0;
  auto status = cudaGetDeviceCount(&count);
  if (status == cudaSuccess && count == 0) status = cudaErrorNoDevice;
  for (int device = 0; status == cudaSuccess && device < count; ++device) {
    cudaDeviceProp properties{};
    status = cudaGetDeviceProperties(&properties, device);
    if (status != cudaSuccess) break;
    std::printf("device %d: %s, sm_%d%d, %zu MiB%s\n", device, properties.name, properties.major,
                properties.minor, properties.totalGlobalMem >> 20,
                scape::testing::emulated() ? ", emulated" : "");
  }
  if (status == cudaSuccess) return 0;
  std::fprintf(stderr, "%s: %s\n", cudaGetErrorName(status), cudaGetErrorString(status));
  return 1;
}
