// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What only an optimizer with options.delay keeps. A delayed step runs beside the trainer, so it
//! works on copies of all that the trainer may change meanwhile.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/checkpoint/in_flight.hpp>
#include <scape/detail/optimizer/bucket.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/shape.hpp>

namespace scape::detail {

template <communicator C>
class delay_state {
 public:
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  SCAPE_COLD static void add_storage(workspace_size& size, optimizer_shape const& shape,
                                     step_config const& config) {
    sizes const bytes(shape, config);
    size.add<step_state>(1).add<group_arguments>(shape.layout.parameter_groups());
    size.add<topk_hint>(bytes.hints)
        .add_bytes(bytes.messages)
        .add_bytes(bytes.scratch)
        .add_bytes(bytes.copies);
  }
  SCAPE_COLD delay_state(caller op, optimizer_shape const& shape, step_config const& config,
                         arena& storage)
      : trainer_state(storage.take<step_state>(1).data()),
        arguments(storage.take<group_arguments>(shape.layout.parameter_groups())),
        next_max_norm(config.options.max_norm) {
    sizes const bytes(shape, config);
    hints = storage.take<topk_hint>(bytes.hints);
    messages = take_bytes(storage, bytes.messages);
    scratch = take_bytes(storage, bytes.scratch);
    copies_ = take_bytes(storage, bytes.copies);
    std::vector<topk_hint> const none(hints.size());
    runtime::copy(op, hints.data(), none.data(), hints.size_bytes());
    for (auto const& l : shape.bucket_layouts()) most_.push_back(most_selected(l, config));
  }

  //! Frees the last step's copies, and decides, alike on all ranks, whether those of `call` fit.
  void begin(caller op, std::span<bucket<C>> buckets, std::int64_t call) {
    memory = arena(copies_, op);
    has_copies = true;
    for (std::size_t i = 0; auto& b : buckets) {
      b.densities.plan(call + 1, b.next_plan);
      has_copies &= std::max(largest(b.plan), largest(b.next_plan)) <= most_[i++];
    }
  }

  // In the caller's storage.
  //! The trainer's side of the state: the divisor and count of the gradient that is being added,
  //! and the outcome of the last step that was delivered.
  step_state* trainer_state;
  std::span<group_arguments> arguments;
  std::span<topk_hint> hints;  //!< of the buckets' shortlists
  //! Without buckets: the mask and messages of a step, and the scratch memory of its top-k.
  std::span<std::byte> messages, scratch;

  // The step in flight.
  bool in_flight = false;
  //! False for a step that sends more than the first delayed one, such as a flush. It reads the
  //! trainer's weights and residual, so its call waits for it.
  bool has_copies = false;
  arena memory{{}, ""};         //!< for its copies, until it is delivered
  std::span<std::byte> blocks;  //!< with buckets: one per rank, for both of its collectives
  step_report report;
  stored_flight saved;  //!< its changes, as the last state_view has them
  float next_max_norm;  //!< applies once it is delivered

 private:
  struct sizes {
    std::int64_t hints = 0;
    std::size_t messages = 0, scratch = 0, copies = 0;

    SCAPE_COLD sizes(optimizer_shape const& shape, step_config const& config) {
      auto const& whole = shape.layout;
      auto const format = config.options.format;
      workspace_size steady;
      if (config.options.buckets == 0) {
        messages = workspace_size().add<mask_word>(whole.mask_words()).bytes() +
                   message_bytes<C>(whole, format);
        scratch = selection_bytes<C>(whole);
        copies = steady.add<float>(most_selected(whole, config)).bytes();
        return;
      }
      std::int64_t block = 0, dense_block = 0;
      for (auto const& l : shape.bucket_layouts()) {
        auto const n = l.max_shard_size(), k = most_selected(l, config);
        auto const residuals = config.residual_type().bytes(k);
        steady.add<float>(k).add_bytes(residuals).add_bytes(residuals);
        steady.add<mask_word>(l.words_per_shard()).add_bytes(mask_index<context_type>::bytes(l, 1));
        block += message_shape(format, n, k).bytes() + seal_bytes<C>;
        dense_block += message_shape(format, n, n).bytes() + seal_bytes<C>;
        hints += most_per_shard(l, &layout::groups);
      }
      auto const ranks = whole.shards();
      steady.add<std::byte>(ranks * block).add<std::byte>((ranks - 1) * block);
      copies =
          std::max(steady.bytes(), workspace_size().add<std::byte>(ranks * dense_block).bytes());
    }
  };
  SCAPE_NOINLINE static std::int64_t largest(send_plan const& plan) noexcept {
    return *std::max_element(plan.counts.begin(), plan.counts.end());
  }
  //! The most elements of one shard that the first delayed step with a mask sends.
  SCAPE_COLD static std::int64_t most_selected(layout const& l, step_config const& config) {
    auto const& o = config.options;
    return largest(l.plan(o.density, o.ramp(std::max(config.delay_start(), config.dense_calls))));
  }

  std::vector<std::int64_t> most_;  // by bucket
  std::span<std::byte> copies_;

 public:
  typename runtime::background background;  //!< last, since its destructor waits for the step
};

}  // namespace scape::detail
