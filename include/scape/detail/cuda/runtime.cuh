// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Copies, fills, synchronization and capture on a stream; host/runtime.hpp documents the members.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/cuda/float16.cuh>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/seal.cuh>
#include <scape/detail/cuda/threaded_background.cuh>

namespace scape::detail {

namespace cuda {

template <class F>
__global__ void run_once(F f) {
  f();
}

template <class F>
struct unless_skipped {
  F f;
  bool const* skip;
  __device__ void operator()(std::int64_t i) const {
    if (skip == nullptr || !*skip) f(i);
  }
};

//! An array passed by value as a kernel parameter. It stays below 4 KB, where launches are fastest.
template <class T>
struct value_block {
  static constexpr int capacity = 3840 / sizeof(T);
  T values[capacity];
};
template <class T>
__global__ void write_block(value_block<T> const __grid_constant__ from, T* to) {
  to[threadIdx.x] = from.values[threadIdx.x];
}

//! Zeroed memory from the device's pool. Outside a pool, cudaMalloc and cudaFree may wait for the
//! process's other devices, and so deadlock with a collective that waits for this rank.
class pooled_buffer {
 public:
  explicit pooled_buffer(std::size_t bytes) : size_(bytes) {
    constexpr auto who = "sparse_optimizer";
    void* data = nullptr;
    auto status = cudaMallocAsync(&data, bytes, nullptr);
    if (status == cudaErrorNotSupported) {
      static_cast<void>(cudaGetLastError());
      status = cudaMalloc(&data, bytes);
    }
    check_cuda(status, who, "cudaMallocAsync");
    data_.reset(static_cast<std::byte*>(data));
    check_cuda(cudaMemsetAsync(data, 0, bytes, nullptr), who, "cudaMemsetAsync");
    check_cuda(cudaStreamSynchronize(nullptr), who, "cudaStreamSynchronize");
  }
  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return {data_.get(), size_}; }

 private:
  struct release {
    void operator()(std::byte* data) const noexcept {
      cudaDeviceSynchronize();  // For a pool's memory, cudaFree does not wait for its last use.
      cudaFree(data);
    }
  };
  std::unique_ptr<std::byte, release> data_;
  std::size_t size_;
};

}  // namespace cuda

template <>
struct runtime<cuda_context> {
  using buffer = device_buffer;
  using host_side_buffer = pinned_buffer;
  using step_buffer = cuda::pooled_buffer;
  using hold_faults = fault_flags::hold;
  static constexpr bool pads_all_gather = true;

  static void expect_reachable(caller who, cuda_context const& ctx,
                               std::initializer_list<named_buffer> buffers) {
    if (is_capturing(who, ctx)) return;
    for (auto const& memory : buffers) {
      if (memory.begin == memory.end) continue;
      cudaPointerAttributes attributes = {};
      check_cuda(cudaPointerGetAttributes(&attributes, reinterpret_cast<void const*>(memory.begin)),
                 who, "cudaPointerGetAttributes");
      if (attributes.type != cudaMemoryTypeUnregistered) continue;
      int device = 0, pageable = 0;
      check_cuda(cudaGetDevice(&device), who, "cudaGetDevice");
      // If the query fails, `pageable` stays 0 and the memory counts as inaccessible.
      cudaDeviceGetAttribute(&pageable, cudaDevAttrPageableMemoryAccess, device);
      expect(pageable != 0, who, [&] {
        return std::string(memory.name) + " is host memory that the device cannot access";
      });
    }
  }

  template <class... C>
  static void expect_usable(caller who, cuda_context const& ctx, C const&... comm) {
    expect_current_device(who, ctx);
    (expect_device_of(who, comm), ...);
  }

  template <class F>
  static void for_each_index(caller who, cuda_context const& ctx, std::int64_t n, F const& f,
                             bool const* skip = nullptr) {
    cuda::for_each_index(who, ctx, n, cuda::unless_skipped<F>{f, skip});
  }
  template <class F>
  static void run(caller who, cuda_context const& ctx, F const& f) {
    cuda::launch(who, ctx, cuda::run_once<F>, 1, 1, f);
  }
  static void copy(caller who, void* to, void const* from, std::size_t bytes) {
    if (bytes == 0) return;
    check_cuda(cudaMemcpy(to, from, bytes, cudaMemcpyDefault), who, "cudaMemcpy");
    // A cudaMemcpy from pageable memory may return before the data has reached the device, so wait
    // for the default stream, on which it ran.
    check_cuda(cudaStreamSynchronize(nullptr), who, "cudaStreamSynchronize");
  }
  //! Zeroes device memory on the default stream. It is certain to be complete only after the next
  //! copy().
  static void clear(caller who, std::span<std::byte> bytes) {
    if (bytes.empty()) return;
    check_cuda(cudaMemset(bytes.data(), 0, bytes.size()), who, "cudaMemset");
  }
  static void enqueue_clear(caller who, cuda_context const& ctx, std::span<std::byte> bytes) {
    if (bytes.empty()) return;
    check_cuda(cudaMemsetAsync(bytes.data(), 0, bytes.size(), ctx.stream), who, "cudaMemsetAsync");
  }
  static void enqueue_copy(caller who, cuda_context const& ctx, void* to, void const* from,
                           std::size_t bytes) {
    if (bytes == 0) return;
    check_cuda(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, ctx.stream), who,
               "cudaMemcpyAsync");
  }
  //! Like enqueue_copy(), but a graph captures the values, not their address.
  template <class T>
  static void write(caller who, cuda_context const& ctx, T* to, std::vector<T> const& values) {
    cuda::value_block<T> block = {};
    for (std::int64_t done = 0; done < std::ssize(values); done += block.capacity) {
      auto const count = std::min<std::int64_t>(block.capacity, std::ssize(values) - done);
      std::copy_n(values.begin() + done, count, block.values);
      cuda::launch(who, ctx, cuda::write_block<T>, 1, static_cast<int>(count), block, to + done);
    }
  }
  template <class C>
  static void synchronize(caller who, cuda_context const& ctx, C& comm) {
    expect_no_capture(who, ctx.stream);
    if constexpr (requires { comm.synchronize(ctx); }) {
      wait_and_report([&] { comm.synchronize(ctx); });
    } else {
      wait_and_report([&] { finish(who, ctx); });
    }
  }
  static void finish(caller who, cuda_context const& ctx) {
    check_cuda(cudaStreamSynchronize(ctx.stream), who, "cudaStreamSynchronize");
  }

  //! Waits until the stream is idle. A failure of the communicator is not thrown here, because its
  //! next operation reports it.
  template <class C>
  static void drain(caller who, cuda_context const& ctx, C& comm) {
    expect_no_capture(who, ctx.stream);
    try {
      hold_faults const hold;
      synchronize(who, ctx, comm);
    } catch (cuda_error const&) {
      throw;
    } catch (error const&) {  // NOLINT(bugprone-empty-catch): see above
    }
  }

  static bool is_capturing(caller who, cuda_context const& ctx) {
    return detail::is_capturing(who, ctx.stream);
  }
  class beside {
   public:
    //! Returns a context on the side stream, ordered after the work enqueued on ctx.stream so far.
    cuda_context after(caller who, cuda_context const& ctx) const {
      ready_.order(who, ctx.stream, stream_.get());
      forked_ = true;
      return {stream_.get(), {}};
    }
    //! Makes ctx.stream wait for the side stream, if after() was called since the last join().
    void join(caller who, cuda_context const& ctx) const {
      if (std::exchange(forked_, false)) ready_.order(who, stream_.get(), ctx.stream);
    }

   private:
    cuda_stream stream_;
    cuda_event ready_{"sparse_optimizer"};
    mutable bool forked_ = false;
  };
  //! Numbers that kernels write and the host polls. All instances on one device share them.
  class notices {
   public:
    [[nodiscard]] std::int64_t* address(caller who) {
      fault_flag* flag = nullptr;
      check_cuda(cudaGetDevice(&device_), who, "cudaGetDevice");
      check_cuda(fault_flags::instance().device_address(&flag), who, "cudaHostRegister");
      return flag->notices;
    }
    [[nodiscard]] std::int64_t take(notice_kind kind) const noexcept {
      return fault_flags::instance().take_notice(device_, kind);
    }

   private:
    int device_ = 0;
  };
  class marker {
   public:
    void record(caller who, cuda_context const& ctx) const {
      check_cuda(cudaEventRecord(event_.get(), ctx.stream), who, "cudaEventRecord");
    }
    void wait(caller who, cuda_context const& ctx) const {
      check_cuda(cudaStreamWaitEvent(ctx.stream, event_.get(), 0), who, "cudaStreamWaitEvent");
    }
    [[nodiscard]] bool is_reached() const noexcept {
      return cudaEventQuery(event_.get()) == cudaSuccess;
    }

   private:
    cuda_event event_{"sparse_optimizer"};
  };
  class timer {
   public:
    void start(caller who, cuda_context const& ctx) const { record(who, begin_, ctx); }
    void stop(caller who, cuda_context const& ctx) const { record(who, end_, ctx); }
    [[nodiscard]] std::optional<double> seconds() const noexcept {
      float milliseconds = 0;
      if (cudaEventQuery(end_.get()) != cudaSuccess ||
          cudaEventElapsedTime(&milliseconds, begin_.get(), end_.get()) != cudaSuccess)
        return std::nullopt;
      return milliseconds / 1000;
    }

   private:
    static void record(caller who, cuda_event const& event, cuda_context const& ctx) {
      check_cuda(cudaEventRecord(event.get(), ctx.stream), who, "cudaEventRecord");
    }

    cuda_event begin_{"sparse_optimizer", cudaEventDefault};
    cuda_event end_{"sparse_optimizer", cudaEventDefault};
  };
  //! Runs a job on a side stream, concurrently with the caller's stream. See host/background.hpp.
  class background {
   public:
    template <class Locks, class Job>
    void start(caller who, cuda_context const& ctx, Locks const&, Job const& job) const {
      job(stream_.after(who, ctx));
    }
    void release(caller who, cuda_context const& work) const { released_.record(who, work); }
    void await_release(caller who, cuda_context const& ctx) const { released_.wait(who, ctx); }
    void join(caller who, cuda_context const& ctx) const { stream_.join(who, ctx); }

   private:
    beside stream_;
    marker released_;
  };
  using blocking_background = threaded_background<background>;
};

}  // namespace scape::detail
