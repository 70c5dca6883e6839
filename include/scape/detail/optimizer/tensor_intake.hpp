// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The additional state of an optimizer with options.buckets. Its messages outlive the call that
//! sends them, so they need persistent storage, whereas step() keeps its messages in scratch
//! memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/bucket_scalars.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/detail/optimizer/bucket.hpp>
#include <scape/detail/optimizer/bucket_sizes.hpp>
#include <scape/detail/optimizer/shape.hpp>
#include <scape/detail/optimizer/staged_residual.hpp>
#include <scape/detail/optimizer/warm_up_sizes.hpp>
#include <scape/lagged_mask_allgather.hpp>

namespace scape::detail {

//! The progress of a step that is sent one bucket at a time, because its messages do not all fit in
//! memory.
enum class piece_progress : std::uint8_t { none, due, applied };

template <communicator C>
class tensor_intake {
 public:
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  //! One bucket's buffers, which lie in the storage that the caller gave to the optimizer.
  struct bucket_memory {
    std::span<mask_word> mask;
    std::span<std::int64_t> words;  //!< A copy of bucket::words that kernels can read.
    std::span<std::byte> incoming;  //!< the mask's index, and all messages for this rank's shard
    std::span<std::byte> outgoing;  //!< The all-to-all's send buffer, which is part of `shared`.
    //! The all-gather's buffer. Consecutive buckets use different halves of `shared`, so that one
    //! can be gathered while the other is applied.
    std::span<std::byte> gathered;
    typename runtime::marker weights_ready = {};
  };

  //! The buckets from `first` to `last`, which share an all-to-all of padded blocks.
  struct bucket_group {
    std::size_t first = 0, last = 0;
    std::int64_t block = 0;   //!< The bytes that are sent to each peer.
    std::int64_t packed = 0;  //!< The bytes of each block that are packed so far.
    std::span<std::byte> out = {}, in = {};
    //! The part of these buckets' `incoming` memory that is still unused, after `in`.
    std::span<std::byte> free = {};
  };

  SCAPE_COLD static void add_storage(workspace_size& size, optimizer_shape const& shape,
                                     step_config const& config) {
    for (auto const& l : shape.bucket_layouts())
      size.add<std::int64_t>(2 * std::int64_t{l.shards()});
    size.add_bytes(slot_bytes(shape, config)).add_bytes(slot_bytes(shape, config));
    size.add<bucket_scalars>(1).add<double>(std::ssize(shape.bucket_layouts()));
    size.add<group_arguments>(shape.layout.parameter_groups());
    size.add_bytes(bucket_sizes<C>(shape, config).total);
  }
  //! Returns the scratch bytes for the partial sums of own_norms(). The host needs one sum per
  //! quantization block of the longest tensor, and CUDA one per tile of a batch of tensors.
  [[nodiscard]] static std::size_t scratch_bytes(layout const& model) {
    std::int64_t longest = 0;
    for (auto const& span : model.spans()) longest = std::max(longest, span.length);
    auto const tiles = window_count(model.size()) / tile_windows + batch_tensors;
    auto const sums = uses_device_memory<context_type> ? tiles : window_count(longest);
    return workspace_size().add<double>(sums).bytes();
  }

  SCAPE_COLD tensor_intake(caller op, optimizer_shape const& shape,
                           std::span<bucket<C> const> buckets, step_config const& config,
                           residual_pointer all, arena& storage)
      : sizes(shape, config),
        warm_up(shape, config, sizes, warm_up_sizes<C>::allowance(shape)),
        residual(all, shape.bucket_layouts(), slot_bytes(shape, config), storage),
        scalars(storage.take<bucket_scalars>(1).data()),
        squares(storage.take<double>(std::ssize(shape.bucket_layouts()))),
        arguments(storage.take<group_arguments>(shape.layout.parameter_groups())),
        memory(buckets.size()),
        added(shape.layout.spans().size()),
        listed_in(added.size()),
        unsent(buckets.size()) {
    for (std::size_t b = 0; b < buckets.size(); ++b) {
      auto const words = memory[b].words = storage.take<std::int64_t>(std::ssize(buckets[b].words));
      runtime::copy(op, words.data(), buckets[b].words.data(), words.size_bytes());
    }
  }
  //! Allocates the buckets' masks and messages from `storage`.
  SCAPE_COLD void take_workspace(caller op, std::span<layout const> buckets, arena& storage) {
    workspace = take_bytes(storage, sizes.total);
    arena parts(workspace, op);
    for (std::size_t b = 0; b < buckets.size(); ++b)
      memory[b].mask = parts.take<mask_word>(buckets[b].mask_words());
    usual_messages_ = parts.rest();
    use_workspace(op);
  }
  //! Points the message buffers and the pool to their usual place in the workspace.
  SCAPE_COLD void use_workspace(caller op) {
    place_messages(op, sizes.messages, usual_messages_);
    pool = shared;
  }
  SCAPE_COLD void place_messages(caller op, message_sizes<C> const& bytes,
                                 std::span<std::byte> where) {
    arena parts(where, op);
    // The receive buffers are adjacent, so that several buckets can share an all-to-all.
    for (std::size_t b = 0; b < memory.size(); ++b)
      memory[b].incoming = take_bytes(parts, bytes.incoming[b]);
    blocks = take_bytes(parts, bytes.blocks);
    shared = take_bytes(parts, bytes.shared);
    arena outgoing(shared, op);
    for (std::size_t b = 0; b < memory.size(); ++b) {
      memory[b].outgoing = take_bytes(outgoing, bytes.outgoing[b]);
      memory[b].gathered = arena(shared.subspan(b % 2 * (shared.size() / 2)), op).rest();
    }
    has_inboxes = bytes.has_inboxes;
  }

  //! Resets this object to its state between two steps, after construction or a load.
  SCAPE_COLD void resume(caller op, rule_scalars const& rule, int ranks) {
    bucket_scalars fresh{.for_sums = {.scalars = rule}};
    begin_step{&fresh.for_sums, ranks}();
    runtime::copy(op, scalars, &fresh, sizeof(fresh));
    unsent = memory.size();
    pieces = piece_progress::none;
    use_workspace(op);
  }
  [[nodiscard]] bool has_sent() const noexcept { return unsent < memory.size(); }

  bucket_sizes<C> sizes;
  warm_up_sizes<C> warm_up;

  // These members lie in the storage that the caller gave to the optimizer.
  staged_residual<context_type> residual;
  bucket_scalars* scalars;
  //! For each bucket, the squared norm of the mean gradient in this rank's shard.
  std::span<double> squares;
  //! A copy of the learning rates and weight decays, for an update that overlaps with the next
  //! forward pass.
  std::span<group_arguments> arguments;
  std::span<std::byte> workspace;  //!< the buckets' masks, their messages, and the pool
  //! Memory that a step reuses for three purposes in sequence: for `shared` or a delayed step's
  //! copies, as the top-k's scratch memory, and for decoding the mask. A short warm-up has its own.
  std::span<std::byte> pool;

  // These buffers lie in the workspace, unless a step needs more: see message_memory.hpp.
  //! A buffer that first holds the outgoing messages of all buckets, then the all-gathers of two
  //! buckets at a time, and finally the gradient sums of a skipped step.
  std::span<std::byte> shared;
  //! The buffer for the collectives that all buckets of a delayed step share.
  std::span<std::byte> blocks;
  //! The only message buffer of a step that is sent one bucket at a time.
  std::span<std::byte> piece;
  bool has_inboxes = true;  //!< Whether each bucket has its own send and receive buffers.
  std::vector<bucket_memory> memory;

  //! The stream for kernels and collectives that run concurrently with the model's work.
  typename runtime::beside side_stream;

  // The progress of the current step. Tensors and buckets are processed from the last to the first,
  // so each count of remaining items below is also the index of the item processed last.
  static constexpr int complete = -1;
  //! For each tensor, the number of gradients added in this step, or `complete` after the last.
  std::vector<int> added;
  //! For each tensor, the number of the last list that contained it. This detects duplicates.
  std::vector<std::int64_t> listed_in;
  std::int64_t lists = 0;     //!< The number of gradient lists that the trainer has passed so far.
  std::size_t awaited = 0;    //!< The tensors from this index on have had their last gradient.
  std::size_t unreduced = 0;  //!< The number of batches that the node has yet to average.
  std::size_t unsent;         //!< The number of buckets that are not yet sent.
  std::size_t unsummed = 0;   //!< The number of buckets whose messages are not yet summed.
  bucket_group group;         //!< The group of the bucket that was packed last.
  bool marked = false;  //!< Whether the last update recorded the buckets' weights_ready events.
  piece_progress pieces = piece_progress::none;

 private:
  static std::size_t slot_bytes(optimizer_shape const& shape, step_config const& config) {
    if (!uses_device_memory<context_type> || !config.options.offload_residual) return 0;
    std::int64_t longest = 0;
    for (auto const& l : shape.bucket_layouts()) longest = std::max(longest, l.size());
    return config.residual_type().bytes(longest);
  }

  std::span<std::byte> usual_messages_;
};

}  // namespace scape::detail
