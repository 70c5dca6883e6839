// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Running on a stream of the current CUDA device. Needs the CUDA runtime, not nvcc.

#include <cuda_runtime_api.h>

#include <concepts>
#include <cstddef>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <type_traits>

#include <scape/concepts.hpp>
#include <scape/detail/cuda/fault_flags.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

static_assert(CUDART_VERSION >= 12040, "scape needs CUDA 12.4 or later");

namespace scape {

using cuda_error = library_error<cudaError_t>;

namespace detail {

//! Throws cuda_error "<what>: <name>, <text>" unless the call succeeded.
inline void check_cuda(cudaError_t code, caller who, char const* what) {
  if (code == cudaSuccess) return;
  throw cuda_error(
      who, code,
      what + std::string(": ") + cudaGetErrorName(code) + ", " + cudaGetErrorString(code));
}

}  // namespace detail

//! A stream and scratch memory in device memory. Primitives enqueue their work on the stream and
//! return; results are there once the stream gets so far. They neither allocate nor synchronise.
//! The stream's device is the current one whenever a primitive is called. What earlier calls left
//! for cudaGetLastError does not matter to them, and may be gone afterwards.
struct cuda_context {
  cudaStream_t stream;
  std::span<std::byte> scratch;

  cuda_context(cudaStream_t on, device_span<std::byte> scratch_memory) noexcept
      : stream(on), scratch(scratch_memory) {}
  //! No default stream by accident: pass cudaStream_t{} or cudaStreamPerThread to choose one.
  cuda_context(std::nullptr_t, std::span<std::byte>) = delete;
  cuda_context(int, std::span<std::byte>) = delete;
};

template <>
inline constexpr bool detail::uses_device_memory<cuda_context> = true;

//! A communicator whose operations are work on a stream.
template <class C>
concept cuda_communicator = communicator<C> && std::same_as<typename C::context_type, cuda_context>;

namespace detail {

//! Whether there is cudaStreamGetDevice. It needs CUDA 12.8 of the toolkit and of the driver, and a
//! program runs on drivers that are older than its toolkit.
inline bool knows_stream_device() noexcept {
  static bool const known = [] {
    int driver = 0;
    return CUDART_VERSION >= 12080 && cudaDriverGetVersion(&driver) == cudaSuccess &&
           driver >= 12080;
  }();
  return known;
}

//! Throws unless the context's stream belongs to the current device. A capturing stream is not
//! checked: CUDA refuses cudaStreamGetDevice then, and invalidates the capture. Nor is any stream
//! without that function; there a launch on the wrong device fails.
inline void expect_current_device(caller who, cuda_context const& ctx) {
  auto capture = cudaStreamCaptureStatusNone;
  check_cuda(cudaStreamIsCapturing(ctx.stream, &capture), who, "cudaStreamIsCapturing");
  if (capture != cudaStreamCaptureStatusNone || !knows_stream_device()) return;
#if CUDART_VERSION >= 12080
  int current = 0, own = 0;
  check_cuda(cudaGetDevice(&current), who, "cudaGetDevice");
  check_cuda(cudaStreamGetDevice(ctx.stream, &own), who, "cudaStreamGetDevice");
  expect_equal(who, "the current device", current, own,
               "that is the device of the context's stream; call cudaSetDevice first");
#endif
}

//! Throws unless the current device is the communicator's, if it has one.
template <class C>
void expect_device_of(caller who, C const& comm) {
  if constexpr (requires { comm.device(); }) {
    int current = 0;
    check_cuda(cudaGetDevice(&current), who, "cudaGetDevice");
    expect_equal(who, "the current device", current, comm.device(),
                 "that is the communicator's device; call cudaSetDevice first");
  }
}

//! Throws unless the current device is that of the context's stream and of the communicator.
template <class C>
void expect_device_of(caller who, cuda_context const& ctx, C const& comm) {
  expect_current_device(who, ctx);
  expect_device_of(who, comm);
}

//! Throws if the stream is in a capture that somebody's forbidden call has invalidated.
inline bool is_capturing(caller who, cudaStream_t stream) {
  auto status = cudaStreamCaptureStatusNone;
  check_cuda(cudaStreamIsCapturing(stream, &status), who, "cudaStreamIsCapturing");
  expect(status != cudaStreamCaptureStatusInvalidated, who,
         "the capture of the stream was invalidated; end it first");
  return status == cudaStreamCaptureStatusActive;
}

//! Throws if nothing on the stream can be waited for.
inline void expect_no_capture(caller who, cudaStream_t stream) {
  expect(!is_capturing(who, stream), who, "the stream is being captured; end the capture first");
}

//! A thread of scape's own calls this. By default, its calls of the CUDA runtime could invalidate a
//! graph capture on another thread.
inline void allow_calls_during_captures() noexcept {
  auto mode = cudaStreamCaptureModeRelaxed;
  cudaThreadExchangeStreamCaptureMode(&mode);
}

//! An event without timing, for order between streams.
class cuda_event {
 public:
  explicit cuda_event(caller who = "cuda_event", unsigned flags = cudaEventDisableTiming) {
    cudaEvent_t event = nullptr;
    check_cuda(cudaEventCreateWithFlags(&event, flags), who, "cudaEventCreate");
    event_.reset(event);
  }
  [[nodiscard]] cudaEvent_t get() const noexcept { return event_.get(); }

  //! Work enqueued on `second` from now on runs after all that is on `first` now.
  void order(caller who, cudaStream_t first, cudaStream_t second) const {
    check_cuda(cudaEventRecord(get(), first), who, "cudaEventRecord");
    check_cuda(cudaStreamWaitEvent(second, get(), 0), who, "cudaStreamWaitEvent");
  }

 private:
  struct release {
    void operator()(cudaEvent_t event) const noexcept { cudaEventDestroy(event); }
  };
  std::unique_ptr<std::remove_pointer_t<cudaEvent_t>, release> event_;
};

//! Calls wait(), then throws the fault that kernels of the device have flagged. If wait() throws,
//! the flag is lowered, so that it does not outlive the communicator that failed.
template <class Wait>
void wait_and_report(Wait const& wait, int device = -1) {
  try {
    wait();
  } catch (argument_error const&) {  // the wait was refused, and has not happened
    throw;
  } catch (...) {
    try {
      fault_flags::instance().throw_if_raised(device);
    } catch (peer_error const&) {  // a consequence of what wait() reports
    }
    throw;
  }
  fault_flags::instance().throw_if_raised(device);
}

}  // namespace detail

//! A stream of the current device that does not wait for the null stream.
class cuda_stream {
 public:
  cuda_stream() {
    cudaStream_t stream = nullptr;
    detail::check_cuda(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking), "cuda_stream",
                       "cudaStreamCreate");
    stream_.reset(stream);
  }
  [[nodiscard]] cudaStream_t get() const noexcept { return stream_.get(); }
  //! Also throws what the current device found wrong with a mask: see scape::synchronize.
  void synchronize() const {
    detail::check_cuda(cudaStreamSynchronize(get()), "cuda_stream", "cudaStreamSynchronize");
    detail::fault_flags::instance().throw_if_raised();
  }

 private:
  struct release {
    void operator()(cudaStream_t stream) const noexcept { cudaStreamDestroy(stream); }
  };
  std::unique_ptr<std::remove_pointer_t<cudaStream_t>, release> stream_;
};

//! A zero-filled, fixed-size block of memory.
template <bool Pinned>
class cuda_buffer {
 public:
  explicit cuda_buffer(std::size_t bytes) : size_(bytes) {
    if (bytes == 0) return;
    constexpr auto who = Pinned ? "pinned_buffer" : "device_buffer";
    void* data = nullptr;
    detail::check_cuda(
        Pinned ? cudaHostAlloc(&data, bytes, cudaHostAllocDefault) : cudaMalloc(&data, bytes), who,
        Pinned ? "cudaHostAlloc" : "cudaMalloc");
    data_.reset(static_cast<std::byte*>(data));
    detail::check_cuda(cudaMemset(data, 0, bytes), who, "cudaMemset");
    detail::check_cuda(cudaStreamSynchronize(nullptr), who, "cudaStreamSynchronize");
  }
  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return {data_.get(), size_}; }

 private:
  struct release {
    void operator()(std::byte* data) const noexcept {
      Pinned ? cudaFreeHost(data) : cudaFree(data);
    }
  };
  std::unique_ptr<std::byte, release> data_;
  std::size_t size_;
};
using device_buffer = cuda_buffer<false>;  //!< of the current device
using pinned_buffer = cuda_buffer<true>;   //!< of the host, page-locked: devices can use it too

}  // namespace scape
