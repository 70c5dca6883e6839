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
#include <scape/detail/optimizer/tensor_intake.hpp>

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
    for (auto const& l : shape.bucket_layouts()) most_.push_back(config.most_delayed(l));
  }
  //! With buckets, the scratch memory and the copies lie in their workspace.
  void use_workspace(tensor_intake<C> const& in, step_config const& config) noexcept {
    scratch = in.pool.first(in.sizes.selection);
    copies_ = (config.is_always_sparse() ? in.pool : in.blocks).last(in.sizes.copies);
  }

  //! Frees the last step's copies, and decides, alike on all ranks, whether those of `call` fit.
  void begin(caller op, std::span<bucket<C>> buckets, std::int64_t call) {
    memory = arena(copies_, op);
    has_copies = true;
    for (std::size_t i = 0; auto& b : buckets) {
      b.densities.plan(call + 1, b.next_plan);
      has_copies &= std::max(largest_count(b.plan), largest_count(b.next_plan)) <= most_[i++];
    }
  }

  // In the caller's storage.
  //! The trainer's side of the state: the divisor and count of the gradient that is being added,
  //! and the outcome of the last step that was delivered.
  step_state* trainer_state;
  std::span<group_arguments> arguments;
  std::span<topk_hint> hints;     //!< of the buckets' shortlists
  std::span<std::byte> messages;  //!< without buckets: the mask and messages of a step
  std::span<std::byte> scratch;   //!< of its top-k

  // The step in flight.
  bool in_flight = false;
  //! False for a step that sends more than the first delayed one, such as a flush. It reads the
  //! trainer's weights and residual, so its call waits for it.
  bool has_copies = false;
  arena memory{{}, ""};         //!< for its copies, until it is delivered
  std::span<std::byte> blocks;  //!< with buckets: one per rank, for both of its collectives
  std::span<std::byte> inbox;   //!< one per peer, if it has its copies
  step_report report;
  stored_flight saved;  //!< its changes, as the last state_view has them
  float next_max_norm;  //!< applies once it is delivered

 private:
  struct sizes {
    std::int64_t hints = 0;
    std::size_t messages = 0, scratch = 0, copies = 0;

    SCAPE_COLD sizes(optimizer_shape const& shape, step_config const& config) {
      if (config.options.buckets > 0) {
        for (auto const& l : shape.bucket_layouts()) hints += most_per_shard(l, &layout::groups);
        return;
      }
      auto const& whole = shape.layout;
      messages = workspace_size().add<mask_word>(whole.mask_words()).bytes() +
                 message_bytes<C>(whole, config.options.format, config.most_scheduled(whole));
      scratch = selection_bytes<C>(whole);
      copies = workspace_size().add<float>(config.most_delayed(whole)).bytes();
    }
  };

  std::vector<std::int64_t> most_;  // by bucket
  std::span<std::byte> copies_;

 public:
  typename runtime::background background;  //!< last, since its destructor waits for the step
};

}  // namespace scape::detail
