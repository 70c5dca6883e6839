// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer state of one shard, in the caller's memory.

#include <cstdint>
#include <initializer_list>
#include <span>

#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/error.hpp>

namespace scape {

//! layout.shard_size(shard) elements each, all zeros before the first step.
struct moment_state {
  std::span<float> m;            //!< first moment
  std::span<float> v;            //!< second moment; empty for a rule that keeps none
  std::span<std::uint16_t> age;  //!< staleness: steps since the coordinate was last sent
  //! What the weights lack of the owner's float values, because they have 16 bits or travel
  //! quantized: the residual of sparse_all_gather. Empty if that error is dropped.
  std::span<float> weight_residual = {};
};

namespace detail {

//! Checks the buffers of a rebuild, without reading them.
template <class Rule, class Context, class Weight>
void expect_rebuild(caller who, layout const& layout, int shard, Context const& ctx,
                    std::span<mask_word const> mask, named_buffer sums, named_buffer gradient,
                    moment_state const& state, std::span<Weight> weights,
                    std::span<float> updated) {
  auto const n = layout.shard_size(expect_shard(who, layout, shard));
  constexpr auto advice = "pass the shard's part alone";
  expect_equal(who, "the length of mask", std::ssize(mask), layout.words_per_shard(), advice);
  expect_equal(who, "the length of m", std::ssize(state.m), n);
  expect_equal(who, "the length of v", std::ssize(state.v), Rule::keeps_second_moment ? n : 0,
               "only a rule that keeps a second moment has one");
  expect_equal(who, "the length of age", std::ssize(state.age), n);
  expect_equal(who, "the length of weights", std::ssize(weights), n, advice);
  if (!state.weight_residual.empty()) {
    expect_equal(who, "the length of weight_residual", std::ssize(state.weight_residual), n);
  }
  named_buffer const model("weights", weights), scratch("the scratch memory", ctx.scratch);
  std::initializer_list<named_buffer> const written = {
      named_buffer("m", state.m),
      named_buffer("v", state.v),
      named_buffer("age", state.age),
      named_buffer("weight_residual", state.weight_residual),
      model,
      named_buffer("updated", updated),
      scratch};
  std::initializer_list<named_buffer> const read = {named_buffer("the mask", mask), sums, gradient};
  expect_disjoint(who, written, read);
  runtime<Context>::expect_reachable(who, ctx, written);
  runtime<Context>::expect_reachable(who, ctx, read);
}

}  // namespace detail

}  // namespace scape
