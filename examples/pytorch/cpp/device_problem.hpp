// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Whether the module's CUDA runtime and kernels suit the machine that it runs on.

#include <cuda_runtime_api.h>

#include <string>

namespace scape::pytorch {

//! Returns an empty kernel that is compiled for the same GPU architectures as the optimizer, to
//! test whether they can run. make_optimizer.cu defines it.
void const* probe_kernel();

//! Formats a CUDA version number, for example 12040 as "12.4".
inline std::string cuda_version_name(int version) {
  return std::to_string(version / 1000) + "." + std::to_string(version % 1000 / 10);
}

//! Returns why `kernel` cannot run on the current device, or an empty string if it can.
inline std::string device_problem(void const* kernel) {
  int driver = 0;
  cudaDriverGetVersion(&driver);
  auto const versions =
      "scape was built with CUDA " + cuda_version_name(CUDART_VERSION) +
      (driver == 0 ? " and finds no NVIDIA driver"
                   : " and the driver supports CUDA " + cuda_version_name(driver));
  cudaFuncAttributes attributes = {};
  auto const code = cudaFuncGetAttributes(&attributes, kernel);
  if (code == cudaSuccess) return {};
  static_cast<void>(cudaGetLastError());
  return versions + "; its kernels cannot run on this GPU: " + cudaGetErrorString(code);
}

}  // namespace scape::pytorch
