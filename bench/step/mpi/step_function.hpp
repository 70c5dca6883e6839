// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer with its memory, as the function that the timing loop calls.

#include <functional>
#include <memory>
#include <span>

#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace network {

using step_function =
    std::function<scape::step_report(std::span<float> weights, std::span<float> gradient)>;

//! `comm` and `layout` must outlive the result.
template <scape::communicator C>
[[nodiscard]] step_function make_step(C& comm, scape::layout const& layout,
                                      scape::sparse_optimizer_options const& options) {
  using optimizer = scape::sparse_optimizer<scape::adams, C>;
  struct state {
    state(C& c, scape::layout const& l, scape::sparse_optimizer_options const& o)
        : storage(optimizer::storage_bytes(l, o)),
          scratch(optimizer::scratch_bytes(l, o)),
          opt(c, l, o, storage.bytes()) {}
    scape::host_buffer storage, scratch;
    optimizer opt;
  };
  return [s = std::make_shared<state>(comm, layout, options)](std::span<float> weights,
                                                              std::span<float> gradient) {
    return s->opt.step({s->scratch.bytes()}, weights, gradient, {.lr = 1e-3F});
  };
}

}  // namespace network
