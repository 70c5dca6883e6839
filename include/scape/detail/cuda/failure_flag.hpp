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
//! Its 4 bytes are never freed. That would wait for all devices, and so forever for a rank thread
//! that has begun its next collective with this one. Nor are they reused: kernels may be pending.
class mapped_int {
 public:
  //! For the current device. Does not disturb a graph capture.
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
  //! Its pages outlive it, as a static communicator may.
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

//! Raising it takes no work on the device. Such work could queue behind a stuck collective even on
//! another stream, because streams share hardware queues.
//!
//! It also numbers its communicator's sealed collectives. The count is found by the flag's address,
//! so that a wrapper of a communicator has to forward only failure_flag().
class device_failure_flag {
 public:
  //! The error for a flag that a kernel has raised.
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

  //! Adds `started` to the count of a flag, and returns it. It stays 0 for any other int.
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
    static auto* const all = new registry;  // never destroyed, for static communicators
    return *all;
  }

  mapped_int flag_;
};

}  // namespace scape::detail
