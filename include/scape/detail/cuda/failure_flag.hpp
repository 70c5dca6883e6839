// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An int through which kernels and the host tell each other that their communicator has failed.

#include <cuda_runtime_api.h>

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>

#include <scape/context/cuda.hpp>
#include <scape/detail/cuda/mapped_memory.hpp>

namespace scape::detail {

//! An int in mapped host memory, initially 0.
//!
//! Its 4 bytes are never freed. Freeing would synchronize all devices, and would deadlock if
//! another rank in this process had already begun its next collective with this rank. The bytes are
//! not reused either, because pending kernels may still access them.
class mapped_int {
 public:
  //! Allocates the int and maps it for the current device. This is safe during CUDA graph capture.
  explicit mapped_int(caller who) {
    static pool all;
    std::lock_guard const lock(all.mutex);
    if (all.last == nullptr || all.last->used == per_page) all.last = new page{all.last};
    void* mapped = nullptr;
    check_cuda(all.last->memory.device_address(&mapped), who, "cudaHostRegister");
    auto const index = all.last->used++;
    host_ = &all.last->memory.value[index];
    device_ = static_cast<int*>(mapped) + index;
  }

  [[nodiscard]] int* on_device() const noexcept { return device_; }
  [[nodiscard]] std::atomic_ref<int> on_host() const noexcept { return std::atomic_ref(*host_); }

 private:
  static constexpr std::size_t per_page = 1024;
  struct page {
    page* previous;
    std::size_t used = 0;
    mapped_memory<std::array<int, per_page>> memory = {};
  };
  //! The pool never frees its pages, because a static communicator may use them after the pool is
  //! destroyed.
  struct pool {
    std::mutex mutex;
    page* last = nullptr;
    ~pool() {
      for (auto* p = last; p != nullptr; p = p->previous) p->memory.unmap();
    }
  };

  int* host_;
  int* device_;
};

//! A communicator's failure flag. The host sets it without any device work, because such work could
//! queue behind a stuck collective even on another stream: streams share hardware queues.
//!
//! The class also counts the communicator's checksummed ("sealed") collectives. The count is looked
//! up by the flag's address, so that a communicator's wrapper needs to forward only failure_flag().
class device_failure_flag {
 public:
  //! The error message for the case that a kernel raised the flag after a checksum mismatch.
  static constexpr char const* bad_seal =
      "a message is not what its sender wrote: a rank has aborted, or has made another call";

  explicit device_failure_flag(caller who) : flag_(who) {
    std::lock_guard const lock(counts().mutex);
    counts().by_flag[get()] = 0;
    ++live_failure_flags;
  }
  device_failure_flag(device_failure_flag const&) = delete;
  device_failure_flag& operator=(device_failure_flag const&) = delete;
  ~device_failure_flag() {
    std::lock_guard const lock(counts().mutex);
    counts().by_flag.erase(get());
    --live_failure_flags;
  }

  [[nodiscard]] int const* get() const noexcept { return flag_.on_device(); }
  [[nodiscard]] bool is_raised() const noexcept { return flag_.on_host().load() != 0; }
  void raise() noexcept { flag_.on_host().store(1); }

  //! Adds `started` to the number of collectives counted for `flag`, and returns the new count.
  //! Returns 0 if `flag` does not belong to a device_failure_flag.
  static std::uint64_t count_collectives(int const* flag, unsigned started) {
    std::lock_guard const lock(counts().mutex);
    auto const found = counts().by_flag.find(flag);
    return found == counts().by_flag.end() ? 0 : found->second += started;
  }

 private:
  struct registry {
    std::mutex mutex;
    std::map<int const*, std::uint64_t> by_flag;
  };
  static registry& counts() {
    // Never destroyed, because static communicators may still need the registry at exit.
    static auto* const all = new registry;
    return *all;
  }

  mapped_int flag_;
};

}  // namespace scape::detail
