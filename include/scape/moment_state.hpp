// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer state of one shard, in the caller's memory.

#include <cstdint>
#include <initializer_list>
#include <span>

#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/error.hpp>

namespace scape {

//! The per-element optimizer state of one shard. Each array has layout.shard_size(shard) elements,
//! which must be zero before the first step.
struct moment_state {
  std::span<float> m;            //!< first moment
  std::span<float> v;            //!< second moment; empty for a rule that keeps none
  std::span<std::uint16_t> age;  //!< staleness: steps since the coordinate was last sent
  //! The shard owner's exact FP32 weights minus the model's weights. They differ if the model has
  //! 16-bit weights or the updates are quantized. This is the `residual` argument of
  //! sparse_all_gather. Leave it empty to discard that error.
  std::span<float> weight_residual = {};
};

namespace detail {

//! Checks the lengths, overlap and location of the buffers of single_buffer_moment_rebuild, without
//! reading them.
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
