// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One flag per device, in mapped host memory, through which kernels report a fault. The host
//! reads it after a synchronization, without a CUDA call if no flag is raised.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>

#include <scape/detail/base/fault.hpp>
#include <scape/detail/cuda/mapped_memory.hpp>

namespace scape::detail {

class fault_flags {
 public:
  //! The flags of this process.
  static fault_flags& instance() {
    static fault_flags flags;
    return flags;
  }

  ~fault_flags() { flags_.unmap(); }

  //! Writes the address by which kernels of the current device reach its flag. The first call, and
  //! the first after cudaDeviceReset, page-locks the flags; that is allowed during a capture.
  [[nodiscard]] cudaError_t device_address(fault_flag** address) {
    int device = 0;
    if (auto const code = cudaGetDevice(&device); code != cudaSuccess) return code;
    void* mapped = nullptr;
    auto const code = flags_.device_address(&mapped);
    if (code == cudaSuccess) *address = static_cast<fault_flag*>(mapped) + slot(device);
    return code;
  }

  //! If a kernel has reported a fault on `device`, by default the current one, clears the flag and
  //! throws the fault as an exception.
  void throw_if_raised(int device = -1) {
    if (holds() > 0 || std::ranges::none_of(flags_.value, is_raised)) return;
    if (device < 0) cudaGetDevice(&device);
    std::lock_guard const lock(mutex_);
    auto& flag = flags_.value[slot(device)];
    if (!is_raised(flag)) return;
    auto const raised = flag;
    std::atomic_ref(flag.raised).store(0);
    // Two streams may write the flag at once, so the stored length may belong to another name. Take
    // the length from the null-terminated literal instead.
    char const* const operation = raised.who.operation.data();
    throw_fault({operation, raised.who.rank, raised.who.size}, raised.what);
  }

  //! Returns one of a device's fault_flag::notices, and resets it.
  [[nodiscard]] std::int64_t take_notice(int device, notice_kind kind) noexcept {
    std::atomic_ref const notice(flags_.value[slot(device)].notices[static_cast<int>(kind)]);
    return notice.load() == 0 ? 0 : notice.exchange(0);
  }

  //! Clears the device's flag if it only records a failed communicator, because the communicator
  //! reports that failure itself.
  void forget_undelivered(int device) {
    std::lock_guard const lock(mutex_);
    auto& flag = flags_.value[slot(device)];
    if (is_raised(flag) && flag.what.kind == fault_kind::undelivered)
      std::atomic_ref(flag.raised).store(0);
  }

  //! While an instance exists, this thread's synchronizations neither throw nor clear faults.
  //! Callers that would discard the exception use it, so that the fault is reported later.
  struct hold {
    hold() noexcept { ++holds(); }
    hold(hold const&) = delete;
    hold& operator=(hold const&) = delete;
    ~hold() { --holds(); }
  };

 private:
  static constexpr std::size_t devices = 64;

  SCAPE_NOINLINE static int& holds() noexcept {
    thread_local int count = 0;
    return count;
  }
  static std::size_t slot(int device) noexcept {
    return static_cast<std::size_t>(device) % devices;
  }
  static bool is_raised(fault_flag& flag) noexcept {
    return std::atomic_ref(flag.raised).load() != 0;
  }

  mapped_memory<std::array<fault_flag, devices>> flags_;
  std::mutex mutex_;
};

}  // namespace scape::detail
