// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer with its memory, as the function that the timing loop calls.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <thread>

#include <scape/comm/mpi.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace network {

using milliseconds = std::chrono::duration<double, std::milli>;

//! Sleeps for `compute` in place of the forward and backward pass, and steps.
using step_function = std::function<scape::step_report(
    std::span<float> weights, std::span<float> gradient, milliseconds compute)>;

//! Two thirds of the compute are the backward pass, which yields one tensor after the other.
template <class Optimizer>
void add_gradients(Optimizer& opt, scape::host_context const& ctx, scape::layout const& layout,
                   std::span<float> gradient, milliseconds compute) {
  auto const& tensors = layout.spans();
  std::this_thread::sleep_for(compute / 3);
  for (auto t = tensors.size(); t-- > 0;) {
    std::this_thread::sleep_for(compute * 2 / 3 / tensors.size());
    opt.add_gradient(ctx, static_cast<std::int64_t>(t),
                     gradient.subspan(static_cast<std::size_t>(tensors[t].offset),
                                      static_cast<std::size_t>(tensors[t].length)));
  }
}

//! `comm` and `layout` must outlive the result.
[[nodiscard]] inline step_function make_step(scape::mpi_communicator& comm,
                                             scape::layout const& layout,
                                             scape::sparse_optimizer_options const& options) {
  using optimizer = scape::sparse_optimizer<scape::adams, scape::mpi_communicator>;
  struct state {
    state(scape::mpi_communicator& c, scape::layout const& l,
          scape::sparse_optimizer_options const& o)
        : storage(optimizer::storage_bytes(l, o)),
          scratch(optimizer::scratch_bytes(l, o)),
          opt(c, l, o, storage.bytes()) {}
    scape::host_buffer storage, scratch;
    optimizer opt;
  };
  return [s = std::make_shared<state>(comm, layout, options), &layout, buckets = options.buckets](
             std::span<float> weights, std::span<float> gradient, milliseconds compute) {
    scape::host_context const ctx{s->scratch.bytes()};
    s->opt.set_arguments(ctx, {.lr = 1e-3F});
    if (buckets > 0) {
      add_gradients(s->opt, ctx, layout, gradient, compute);
      return s->opt.finish_step(ctx, weights);
    }
    std::this_thread::sleep_for(compute);
    return s->opt.step(ctx, weights, gradient);
  };
}

}  // namespace network
