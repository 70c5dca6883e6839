// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The additional state of an optimizer with options.delay. A delayed step runs concurrently with
//! the trainer, so it works on copies of everything that the trainer may change meanwhile.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/detail/checkpoint/in_flight.hpp>
#include <scape/detail/comm/extensions.hpp>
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
  //! Places the delayed step's scratch memory and copies in the buckets' workspace.
  void use_workspace(tensor_intake<C> const& in, step_config const& config) noexcept {
    scratch = in.pool.first(in.sizes.selection);
    copies_ = (config.sizes_follow_density() ? in.pool : in.blocks).last(in.sizes.copies);
  }

  //! Frees the previous step's copies, and sets has_copies to whether the copies for step number
  //! `call` fit their buffer. All ranks reach the same result.
  void begin(caller op, std::span<bucket<C>> buckets, std::int64_t call) {
    memory = arena(copies_, op);
    has_copies = true;
    for (std::size_t i = 0; auto& b : buckets) {
      b.densities.plan(call + 1, b.next_plan);
      has_copies &= std::max(largest_count(b.plan), largest_count(b.next_plan)) <= most_[i++];
    }
  }

  // These members lie in the storage that the caller gave to the optimizer.
  //! A second step_state, which the trainer uses while a step runs in the background. It holds the
  //! divisor and step number for the gradient being added, and the outcome of the last applied
  //! step.
  step_state* trainer_state;
  std::span<group_arguments> arguments;
  //! Hints for the top-k that finds each bucket's candidates for the next mask: see shortlist.hpp.
  std::span<topk_hint> hints;
  std::span<std::byte> messages;  //!< Holds a step's mask and messages if there are no buckets.
  std::span<std::byte> scratch;   //!< The scratch memory of the delayed step's top-k.

  // These members describe the delayed step whose weight update is not yet applied.
  bool in_flight = false;
  //! Whether the step works on copies of the weights and residuals. They do not fit if it sends
  //! more values than the first delayed step, as a flush does. The step then reads the originals,
  //! and the trainer's call must wait for it.
  bool has_copies = false;
  arena memory{{}, ""};  //!< Holds the step's copies until its weight update is applied.
  //! With buckets, the all-to-all's send buffer, which the all-gather reuses. One block per rank.
  std::span<std::byte> blocks;
  //! The all-to-all's receive buffer, with one block per peer. It is empty unless has_copies is
  //! set.
  std::span<std::byte> inbox;
  step_report report;
  //! The pending weight update, decoded for a checkpoint. The last state_view points into it.
  stored_flight saved;
  float next_max_norm;  //!< The max_norm that takes effect once the step in flight is applied.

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

  // For each bucket, the most values per shard that the copies have room for.
  std::vector<std::int64_t> most_;
  std::span<std::byte> copies_;

 public:
  //! The thread or stream that runs the step. It is declared last and so destroyed first, because
  //! its destructor waits for the step.
  std::conditional_t<stages_through_host<C>, typename runtime::blocking_background,
                     typename runtime::background>
      background;
};

}  // namespace scape::detail
