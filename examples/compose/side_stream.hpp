// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where a collective starts so that it overlaps with what the trainer does next.

#include <cstddef>
#include <span>
#include <stdexcept>

#include <scape/scape.hpp>
#if defined(__CUDACC__)
#include <scape/scape.cuh>
#endif

namespace compose {

//! On the host, starting a collective does not block, so it needs only scratch memory of its own.
template <class Context>
struct side_stream {
  [[nodiscard]] Context after(Context ctx, std::span<std::byte> scratch) const {
    ctx.scratch = scratch;
    return ctx;
  }
};

#if defined(__CUDACC__)
template <>
struct side_stream<scape::cuda_context> {
  side_stream() { check(cudaEventCreateWithFlags(&event_, cudaEventDisableTiming)); }
  side_stream(side_stream const&) = delete;
  side_stream& operator=(side_stream const&) = delete;
  ~side_stream() { cudaEventDestroy(event_); }

  //! A context whose work follows all that is on ctx.stream now. A handle's wait(ctx) joins it.
  [[nodiscard]] scape::cuda_context after(scape::cuda_context ctx,
                                          std::span<std::byte> scratch) const {
    check(cudaEventRecord(event_, ctx.stream));
    check(cudaStreamWaitEvent(stream_.get(), event_, 0));
    ctx.stream = stream_.get();
    ctx.scratch = scratch;
    return ctx;
  }

 private:
  static void check(cudaError_t code) {
    if (code != cudaSuccess) throw std::runtime_error(cudaGetErrorString(code));
  }

  scape::cuda_stream stream_;
  cudaEvent_t event_ = nullptr;
};
#endif

}  // namespace compose
