// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the `_start` form of a sparse collective returns.

#include <utility>

#include <scape/concepts.hpp>
#include <scape/detail/collective/checked_transfer.hpp>

namespace scape {

//! A sparse collective in flight. Until wait() returns, the communicator, layout, plan, mask,
//! residual, outputs and the scratch memory of the start must stay alive and untouched, so each
//! collective in flight needs scratch memory of its own. Movable. A handle that is destroyed
//! without wait() writes no output, and puts what it sent back into the residual. Drop it on all
//! ranks or on none: a peer that waits still receives those values.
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

  //! Completes the collective and writes its outputs; a second call does nothing. On CUDA it orders
  //! ctx.stream after the stream of the start, and enqueues the remaining kernels there. The
  //! scratch memory of `ctx` is not used. Throws peer_error, or what the communicator throws.
  void wait(context_type const& ctx) {
    transfer_.complete(ctx, [&] { finish_(ctx, transfer_); });
  }

  //! On the host: advances the communication, which MPI without a progress thread needs, and tells
  //! whether the peers' messages have arrived. wait() is still required. Throws as wait() does.
  bool ready(context_type const& ctx) { return transfer_.ready(ctx); }

 private:
  friend Finish;
  collective_handle(detail::checked_transfer<C>&& transfer, Finish const& finish)
      : transfer_(std::move(transfer)), finish_(finish) {}

  detail::checked_transfer<C> transfer_;
  Finish finish_;
};

}  // namespace scape
