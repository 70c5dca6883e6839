// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The handle that the asynchronous (`_start`) form of a sparse collective returns.

#include <utility>

#include <scape/concepts.hpp>
#include <scape/detail/primitives/checked_transfer.hpp>

namespace scape {

//! A movable handle to a sparse collective in flight. The communicator, layout, plan, mask,
//! residual, outputs and scratch memory that were passed to the `_start` call must stay alive and
//! untouched until wait() returns. Each collective in flight therefore needs its own scratch
//! memory.
//!
//! Destroying the handle without wait() cancels the collective: no output is written, and the sent
//! values are added back to the error-feedback residual. Cancel on all ranks or on none, because a
//! peer that waits still receives those values.
//!
//! Name the type as reduce_scatter_handle, all_gather_handle or all_reduce_handle.
template <communicator C, class Finish>
class collective_handle {
 public:
  using context_type = typename C::context_type;

  collective_handle(collective_handle&&) noexcept = default;
  collective_handle& operator=(collective_handle&& other) noexcept {
    if (this == &other) return *this;
    transfer_.cancel();
    transfer_ = std::move(other.transfer_);
    finish_ = other.finish_;
    return *this;
  }
  ~collective_handle() { transfer_.cancel(); }

  //! Completes the collective and writes its outputs; a second call does nothing. On CUDA it makes
  //! ctx.stream wait for the stream on which the collective started, and enqueues the remaining
  //! kernels on ctx.stream. The scratch memory of `ctx` is not used. Throws peer_error, or any
  //! exception of the communicator.
  void wait(context_type const& ctx) {
    transfer_.complete(ctx, [&] { finish_(ctx, transfer_); });
  }

  //! Host only. Returns whether the peers' messages have arrived. The call also advances the
  //! communication, which MPI needs if it has no progress thread. You must still call wait().
  //! Throws the same exceptions as wait().
  bool ready(context_type const& ctx) { return transfer_.ready(ctx); }

 private:
  friend Finish;
  collective_handle(detail::checked_transfer<C>&& transfer, Finish const& finish)
      : transfer_(std::move(transfer)), finish_(finish) {}

  detail::checked_transfer<C> transfer_;
  Finish finish_;
};

}  // namespace scape
