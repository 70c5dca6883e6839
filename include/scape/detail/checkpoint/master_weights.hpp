// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer keeps only the difference between master weights and the model's weights. Whole
//! master weights come from an AdamW run, or from a checkpoint's master_section.

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! master[i] -= weights[i] in the context's memory, which is exact where the weights are the
//! rounded master weights. The context must be idle. Allocates host copies and blocks.
//! `weights` is an argument of for_each_run().
template <class Context, class Weights>
SCAPE_COLD void subtract_model_weights(caller who, std::span<float> master,
                                       Weights const& weights) {
  std::vector<float> rest(master.size());
  std::vector<pointee<Weights>> model(master.size());
  runtime<Context>::copy(who, rest.data(), master.data(), master.size_bytes());
  for_each_run(weights, std::ssize(model), [&](std::int64_t offset, auto* run, std::int64_t n) {
    if (run == nullptr) return;
    runtime<Context>::copy(who, model.data() + offset, run,
                           static_cast<std::size_t>(n) * sizeof(*run));
  });
  for (std::size_t i = 0; i < rest.size(); ++i) rest[i] -= static_cast<float>(model[i]);
  runtime<Context>::copy(who, master.data(), rest.data(), master.size_bytes());
}

}  // namespace scape::detail
