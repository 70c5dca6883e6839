// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizers of release 0.2a on either backend.

#include <memory>
#include <scape/comm/threads.hpp>
#include <scape/float16.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "train_gpt/optimizer.hpp"

namespace train_gpt::compat {

struct optimizer_choice {
  bool adamw = false;  //!< otherwise AdamS
  bool fp16 = false;   //!< in place of options.format
  scape::sparse_optimizer_options options;
};

//! Makes a Holder<scape::sparse_optimizer<..., Comm, ...>>(ranks, layout, choice.options).
template <template <class> class Holder, class Comm, class Ranks>
std::unique_ptr<rank_optimizer> make_chosen(Ranks& ranks, scape::layout const& layout,
                                            optimizer_choice const& choice) {
  auto const with = [&]<class Rule>(Rule) -> std::unique_ptr<rank_optimizer> {
    using plain = Holder<scape::sparse_optimizer<Rule, Comm>>;
    using fp16 = Holder<scape::sparse_optimizer<Rule, Comm, scape::float16>>;
    if (choice.fp16) return std::make_unique<fp16>(ranks, layout, choice.options);
    return std::make_unique<plain>(ranks, layout, choice.options);
  };
  return choice.adamw ? with(scape::adamw()) : with(scape::adams());
}

// These two exist only in a build with CUDA and NCCL.

[[nodiscard]] int cuda_devices();
//! Collective: the thread of rank r uses device r from now on. Each step copies the gradient there
//! and the weights back.
[[nodiscard]] std::unique_ptr<rank_optimizer> make_cuda_optimizer(scape::thread_communicator& comm,
                                                                  scape::layout const& layout,
                                                                  optimizer_choice const& choice);

}  // namespace train_gpt::compat
