// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Format 2 stored whole master weights; the optimizer keeps their difference from the model's
//! weights. load() sees neither those nor their type, so the first step after it converts.

#include <cstddef>
#include <span>
#include <vector>

#include <scape/detail/base/backend.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! master[i] -= weights[i] in the context's memory, which is exact where the weights are the
//! rounded master weights. The context must be idle. Allocates host copies and blocks.
template <class Context, class Weight>
SCAPE_COLD void subtract_model_weights(caller who, std::span<float> master, Weight const* weights) {
  std::vector<float> rest(master.size());
  std::vector<Weight> model(master.size());
  runtime<Context>::copy(who, rest.data(), master.data(), master.size_bytes());
  runtime<Context>::copy(who, model.data(), weights, model.size() * sizeof(Weight));
  for (std::size_t i = 0; i < rest.size(); ++i) rest[i] -= static_cast<float>(model[i]);
  runtime<Context>::copy(who, master.data(), rest.data(), master.size_bytes());
}

}  // namespace scape::detail
