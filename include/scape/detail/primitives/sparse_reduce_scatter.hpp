// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements the two halves of sparse_reduce_scatter and sparse_all_reduce: starting them, and
//! completing them in wait().

#include <cstdint>
#include <span>
#include <utility>

#include <scape/collective_handle.hpp>
#include <scape/detail/primitives/checked_transfer.hpp>

namespace scape::detail {

//! Stores the all-gathered sums of an all-reduce. For the sums of its own shard, a rank also adds
//! the quantization error to its error-feedback residual.
struct store_sums {
  float* sums;
  index_range own;
  float const* exact;  //!< the sums in the range `own`, before quantization
  float* residual;     //!< null without error feedback
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t packed,
                                    float value) const noexcept {
    sums[packed] = value;
    if (residual != nullptr && packed >= own.begin && packed < own.end) {
      residual[element] += rest_of(exact[packed - own.begin], value);
    }
  }
};

template <collective Kind>
struct reduction {
  float* out;

  template <class C, class T>
  static collective_handle<C, reduction> start(collective_call<C> const& call,
                                               std::span<T const> dense, std::span<float> sums,
                                               wire format) {
    call.expect_reduction(dense, sums, count(call));
    return send(call, from_dense<T>{dense.data()}, sums, format);
  }
  template <class C, class T>
  static collective_handle<C, reduction> start(collective_call<C> const& call,
                                               std::span<T const> gradient,
                                               std::span<float> residual, float coefficient,
                                               std::span<float> sums, wire format) {
    call.expect_reduction(gradient, residual, coefficient, sums, count(call));
    return send(call, error_feedback<T const*>{gradient.data(), residual.data(), coefficient}, sums,
                format);
  }

  template <class C>
  void operator()(typename C::context_type const& ctx, checked_transfer<C>& started) const {
    if constexpr (Kind == collective::reduce_scatter) {
      started.finish_exchange(ctx, out);
    } else {
      auto* const exact = started.take_sums();
      started.finish_exchange(ctx, exact);
      started.start_gather(ctx, from_packed{exact});
      started.finish_gather(ctx, store_sums{out, started.own_values(), exact, started.residual()});
    }
  }

 private:
  template <class C>
  static std::int64_t count(collective_call<C> const& call) noexcept {
    return Kind == collective::reduce_scatter ? call.own_count() : call.total();
  }
  template <class C, class Source>
  static collective_handle<C, reduction> send(collective_call<C> const& call, Source const& source,
                                              std::span<float> sums, wire format) {
    checked_transfer<C> started(call, Kind, format);
    started.start_exchange(call.ctx, source);
    return {std::move(started), reduction{sums.data()}};
  }
};

}  // namespace scape::detail
