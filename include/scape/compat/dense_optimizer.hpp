// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! 0.2a's sharded dense optimizer (ZeRO stage 1). Include the .cuh beside it for streams.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cstddef>
#include <span>
#include <utility>

#include <scape/config.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace scape {

//! sparse_optimizer with density 1, wire::float32 and lag 0; see there for step(), save(), load(),
//! stream behaviour and exceptions. Spans with a density of their own are sent whole too.
template <optimizer_rule Rule, communicator C>
class dense_optimizer : public sparse_optimizer<Rule, C> {
  using base = sparse_optimizer<Rule, C>;

 public:
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout,
                                                 adam_options const& options = {}) {
    return base::storage_bytes(layout, dense(options));
  }
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout,
                                                 adam_options const& options = {}) {
    return base::scratch_bytes(layout, dense(options));
  }

  //! `comm` and `storage`, storage_bytes() of the context's memory, must outlive the optimizer.
  SCAPE_DEPRECATED("use sparse_optimizer with {.density = 1, .format = wire::float32, .lag = 0}")
  dense_optimizer(C& comm, layout layout, adam_options const& options, std::span<std::byte> storage)
      : base(comm, std::move(layout), dense(options), storage) {
    this->send_everything();
  }

 private:
  static sparse_optimizer_options dense(adam_options const& o) noexcept {
    return {.density = 1,
            .beta1 = o.beta1,
            .beta2 = o.beta2,
            .epsilon = o.epsilon,
            .format = wire::float32,
            .lag = 0,
            .skip_nonfinite = o.skip_nonfinite,
            .legacy_recipe = true,
            .weight_decay = o.weight_decay,
            .bias_correction = o.bias_correction,
            .clip_norm = o.clip_norm,
            .clip = o.clip,
            .check_agreement = o.check_agreement};
  }
};

}  // namespace scape
