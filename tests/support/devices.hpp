// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The CUDA devices that tests can use, and a record of what a test case skips for lack of them.

#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <cstdlib>
#include <mutex>
#include <set>
#include <string>
#include <utility>

namespace scape::testing {

//! The number of devices; 0 if the runtime cannot start.
inline int devices() {
  int count = 0;
  return cudaGetDeviceCount(&count) == cudaSuccess ? count : 0;
}

//! Whether the devices are an emulator's: the runtime offers some without having loaded the driver.
inline bool emulated() {
  if (std::getenv("GPULESS_NCCL") != nullptr) return true;  // it then imitates the driver too
  return devices() > 0 && dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD) == nullptr;
}

//! Whether shared_device.cpp presents one device as several.
inline bool shares_device() { return dlsym(RTLD_DEFAULT, "scape_shares_device") != nullptr; }

//! Whether NCCL is the emulator's stand-in, which checks that ranks agree, and not NVIDIA's.
inline bool nccl_is_stand_in() { return std::getenv("GPULESS_NCCL") == nullptr && emulated(); }

//! Why the running test case left something out. device_main.cpp reports it when the case ends.
class skip_reasons {
 public:
  static skip_reasons& get() {
    static skip_reasons instance;
    return instance;
  }
  void add(std::string reason) {
    std::lock_guard const lock(mutex_);
    reasons_.insert(std::move(reason));
  }
  std::set<std::string> take() {
    std::lock_guard const lock(mutex_);
    return std::exchange(reasons_, {});
  }

 private:
  std::mutex mutex_;
  std::set<std::string> reasons_;
};

//! Whether there are `count` devices. If not, the running case is reported as (partly) skipped.
inline bool has_devices(int count) {
  if (count <= devices()) return true;
  skip_reasons::get().add("needs " + std::to_string(count) + " devices");
  return false;
}

}  // namespace scape::testing
