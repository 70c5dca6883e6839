// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! single_buffer_moment_rebuild, written once for host and CUDA.

#include <cstdint>
#include <optional>
#include <span>

#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/primitives/rebuilt_weights.hpp>
#include <scape/moment_state.hpp>
#include <scape/rebuild_schedule.hpp>

namespace scape::detail {

struct count_step {
  step_state* state;
  int ranks;
  bool const* skip;
  SCAPE_HOST_DEVICE void operator()() const {
    if (is_skipped(skip)) return;
    begin_step{state, ranks}();
    end_step{state}();
  }
};

//! Advances the staleness counter of each unfrozen element. If `gradient` is null, every element is
//! treated as having a nonzero gradient in this step.
template <class Gradient>
struct age_shard {
  std::uint16_t* age;
  Gradient const* gradient;
  mask_word const* trained;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    if (!is_trained(trained, i)) return;
    age[i] = older(age[i], gradient == nullptr ? 1.0F : static_cast<float>(gradient[i]));
  }
  //! The host's loops. GCC vectorizes them only if the pointers are tested outside.
  void run_range(std::int64_t i, std::int64_t last) const noexcept {
    if (trained != nullptr) {
      for (; i < last; ++i) (*this)(i);
    } else if (gradient == nullptr) {
      for (; i < last; ++i) age[i] = older(age[i], 1.0F);
    } else {
      for (; i < last; ++i) age[i] = older(age[i], gradient[i]);
    }
  }
};

struct standalone_rebuild {
  //! Applies the update rule to the shard's selected elements. The new weights go to `updated` if
  //! it is given, and otherwise into `weights` in place.
  template <class Rule, class Context, class Gradient, class Weight>
  static void run(Context const& ctx, rebuild_schedule<Context>& schedule,
                  std::span<mask_word const> mask, std::span<float const> sums,
                  moment_state const& state, std::span<Gradient const> gradient,
                  std::span<Weight const> weights, std::optional<std::span<float>> updated) {
    layout const& layout = *schedule.layout_;
    caller const who{"single_buffer_moment_rebuild", schedule.shard_, layout.shards()};
    auto const n = layout.shard_size(who.rank);
    std::int64_t const count = std::ssize(sums);
    runtime<Context>::expect_usable(who, ctx);
    if (!gradient.empty()) {
      expect_equal(who, "the length of gradient", std::ssize(gradient), n,
                   "pass the shard's part of this rank's own gradient");
    }
    if (updated)
      expect_equal(who, "the length of updated", std::ssize(*updated), count, "one per sum");
    auto const out = updated.value_or(std::span<float>());
    expect_rebuild<Rule>(who, layout, who.rank, ctx, mask, named_buffer("sums", sums),
                         named_buffer("gradient", gradient), state, weights, out);
    masked_shards shard{&layout, who.rank, std::span(&count, 1), mask.data(), schedule.trained_};
    shard = indexed(who, ctx, shard);

    auto const or_null = [](auto span) { return span.empty() ? nullptr : span.data(); };
    runtime<Context>::run(who, ctx, count_step{schedule.state_, schedule.ranks_, shard.skip});
    Gradient const* const counted = bounded_rule<Rule> ? nullptr : or_null(gradient);
    runtime<Context>::for_each_index(
        who, ctx, n, age_shard<Gradient>{state.age.data(), counted, shard.trained}, shard.skip);
    owned_state const own{state.m.data(), or_null(state.v), state.age.data(),
                          or_null(state.weight_residual)};
    update_shard<Rule>(who, ctx, shard,
                       update_job<Weight*>{schedule.state_, schedule.ranges_, schedule.groups_, own,
                                           const_cast<Weight*>(weights.data())},
                       packed_values{sums.data(), out.data()});
    void const* const written = updated ? static_cast<void const*>(out.data()) : weights.data();
    rebuilt_weights = count > 0 ? written : nullptr;
  }
};

}  // namespace scape::detail
