// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The argument checks that the standalone collectives share. None reads a buffer.

#include <cstdint>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/host/runtime.hpp>

namespace scape::detail {

//! Holds and validates the arguments that all sparse collectives have in common.
template <communicator C>
struct collective_call {
  using context_type = typename C::context_type;

  caller who;
  context_type ctx;
  C* comm;
  masked_shards shards;

  collective_call(char const* name, context_type const& context, C& communicator,
                  layout const& layout, send_plan const& plan, std::span<mask_word const> mask)
      : who(name, communicator.rank(), communicator.size()),
        ctx(context),
        comm(&communicator),
        shards(all_shards(who, layout, plan, mask)) {
    runtime<context_type>::expect_usable(who, ctx, communicator);
    expect_equal(who, "the layout's number of shards", layout.shards(), who.size,
                 "a layout has one shard per rank");
  }

  [[nodiscard]] std::int64_t own_count() const noexcept { return shards.count(who.rank); }
  [[nodiscard]] std::int64_t total() const noexcept { return shards.packed_begin(shards.size()); }

  //! Checks the buffers of a reduction without error feedback that yields `count` sums.
  template <class T>
  void expect_reduction(std::span<T const> dense, std::span<float> sums, std::int64_t count) const {
    expect_equal(who, "the length of the dense vector", std::ssize(dense), shards.layout->size());
    expect_sums(std::ssize(sums), count);
    expect_apart(named_buffer("the dense vector", dense), named_buffer("sums", sums), {});
  }
  //! Checks the buffers of a reduction with error feedback.
  template <class T>
  void expect_reduction(std::span<T const> gradient, std::span<float> residual, float coefficient,
                        std::span<float> sums, std::int64_t count) const {
    expect_equal(who, "the length of gradient", std::ssize(gradient), shards.layout->size());
    expect_equal(who, "the length of residual", std::ssize(residual), shards.layout->size());
    expect(is_finite(coefficient), who, "the coefficient is not finite");
    expect_sums(std::ssize(sums), count);
    expect_apart(named_buffer("gradient", gradient), named_buffer("sums", sums), residual);
  }
  //! Checks the length of an all-gather's vector, and that the call's buffers do not overlap.
  template <class T>
  void expect_gather(std::span<T> vector, std::span<float const> values = {},
                     std::span<float> residual = {}) const {
    expect_equal(who, "the length of the vector", std::ssize(vector), shards.layout->size());
    expect_apart(named_buffer("values", values), named_buffer("the vector", vector), residual);
  }

 private:
  void expect_sums(std::int64_t got, std::int64_t want) const {
    expect_equal(who, "the number of values in sums", got, want, "as the plan says");
  }
  void expect_apart(named_buffer in, named_buffer out, std::span<float> residual) const {
    named_buffer const scratch("the scratch memory", ctx.scratch);
    named_buffer const mask("the mask", shards.mask, shards.layout->mask_words());
    named_buffer const kept("residual", residual);
    expect_disjoint(who, {out, kept, scratch}, {in, mask});
    runtime<context_type>::expect_reachable(who, ctx, {in, out, kept, mask, scratch});
  }
};

}  // namespace scape::detail
