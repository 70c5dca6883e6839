// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! For an optimizer of your own, made of the fused overloads of the primitives.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <concepts>
#include <cstddef>
#include <span>

#include <scape/compat/detail/fused_step.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/update/step_state.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! What the primitives of a step share, in `memory`, which is the context's and has bytes(). That
//! and `layout` must outlive it.
template <execution_context Context>
class step_memory {
 public:
  [[nodiscard]] static std::size_t bytes(layout const& layout, int rank, wire format) {
    detail::expect_shard(who, layout, rank);
    detail::expect_wire(who, format);
    return workspace_size()
        .add<detail::step_state>(1)
        .template add<layout::group_range>(std::ssize(layout.group_ranges(rank)))
        .template add<mask_word>(layout.trained_words())
        .add_bytes(message_buffers::bytes(layout, format))
        .bytes();
  }
  //! Scratch bytes of each primitive.
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout) {
    return workspace_size()
        .add_bytes(detail::mask_index<Context>::bytes(layout, layout.shards()))
        .template add<double>(detail::window_count(layout.max_shard_size()))
        .bytes();
  }

  SCAPE_DEPRECATED("compose the forms with a wire format, as examples/compose does")
  step_memory(layout const& layout, int rank, wire format, rule_scalars const& scalars,
              std::span<std::byte> memory)
      : layout_(layout),
        messages_(layout, rank, runtime::pads_all_gather),
        rank_(detail::expect_shard(who, layout, rank)),
        format_(detail::expect_wire(who, format)),
        arena_(memory, who) {
    detail::expect_no_scales(who, layout);
    detail::step_state const state{.scalars = scalars};
    state_ = arena_.take<detail::step_state>(1).data();
    runtime::copy(who, state_, &state, sizeof(state));
    auto const ranges = layout.group_ranges(rank);
    ranges_ = arena_.take<layout::group_range>(std::ssize(ranges)).data();
    runtime::copy(who, ranges_, ranges.data(), ranges.size_bytes());
    auto const trained = detail::trained_mask(layout);
    trained_ = arena_.take<mask_word>(layout.trained_words());
    runtime::copy(who, trained_.data(), trained.data(), trained_.size_bytes());
  }

  //! The next step, with a global mask in the context's memory that has as many bits in each shard
  //! as `plan` says. The result is good until the next call. Throws argument_error if plan and mask
  //! do not fit; on a stream the primitives check the bits (see scape::synchronize).
  [[nodiscard]] step_plan next(Context const& ctx, mask_word const* mask, send_plan const& plan) {
    detail::expect_plan(who, layout_, plan);
    detail::non_null(who, "mask", mask, layout_.mask_words());
    if constexpr (std::same_as<Context, host_context>) {
      detail::masked_shards shards{&layout_, 0, plan.counts, mask, trained_.data()};
      detail::mask_index<Context>::check(who, ctx, shards, arena_);
    }
    messages_.plan(layout_, plan, format_);
    auto memory = arena_;
    buffers_ = message_buffers(memory, messages_, rank_);
    runtime::run(who, ctx,
                 in_order(detail::begin_step{state_, layout_.shards()}, detail::end_step{state_}));
    return {layout_,
            messages_,
            format_,
            rank_,
            mask,
            trained_.data(),
            ranges_,
            state_,
            &state_->skipped,
            &state_->coefficient};
  }
  [[nodiscard]] message_buffers const& buffers() const noexcept { return buffers_; }

 private:
  using runtime = detail::runtime<Context>;
  static constexpr detail::caller who = "step_memory";

  layout const& layout_;
  detail::messages messages_;
  int rank_;
  wire format_;
  arena arena_;
  detail::step_state* state_;
  layout::group_range* ranges_;
  std::span<mask_word> trained_;  // empty if nothing is frozen
  message_buffers buffers_;
};

}  // namespace scape
