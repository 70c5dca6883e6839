// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What only an optimizer with options.buckets keeps. Its messages outlive the call that sends
//! them, so they have memory of their own, where step() uses the scratch memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/comm/routes.hpp>
#include <scape/detail/optimizer/bucket.hpp>
#include <scape/detail/optimizer/bucket_sizes.hpp>
#include <scape/detail/optimizer/extra_memory.hpp>
#include <scape/detail/optimizer/shape.hpp>
#include <scape/detail/optimizer/staged_residual.hpp>
#include <scape/detail/update/bucket_scalars.hpp>
#include <scape/lagged_mask_allgather.hpp>

namespace scape::detail {

//! A flush whose messages do not fit the storage goes in pieces, which are its buckets.
enum class flush_pieces : std::uint8_t { none, due, applied };

template <communicator C>
class tensor_intake {
 public:
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  //! In the caller's storage.
  struct bucket_memory {
    std::span<mask_word> mask;
    std::span<std::int64_t> words;  //!< a copy of bucket::words
    std::span<std::byte> incoming;  //!< the mask's index, and all messages for this rank's shard
    std::span<std::byte> outgoing;  //!< this and the next: within `shared`
    std::span<std::byte> gathered;  //!< neighbours take different halves
    typename runtime::marker weights_ready = {};
  };

  //! The buckets from `first` to `last`, which share an all-to-all of padded blocks.
  struct bucket_group {
    std::size_t first = 0, last = 0;
    std::int64_t block = 0;   //!< bytes for each peer
    std::int64_t packed = 0;  //!< of these
    std::span<std::byte> out = {}, in = {};
    std::span<std::byte> free = {};  //!< what `in` leaves of their `incoming`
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
  //! own_norms() needs a sum per window of one tensor, or on CUDA per tile of a batch.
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
  //! Completes the constructor, once all else has taken its storage.
  SCAPE_COLD void take_workspace(caller op, std::span<layout const> buckets,
                                 step_config const& config, arena& storage,
                                 extra_memory<context_type>& otherwise) {
    if (config.is_always_sparse() && storage.rest().size() < sizes.total) {
      warn_of_short_memory(op, "storage", sizes.total);
      otherwise.resize(sizes.total);
      workspace = otherwise.bytes();
    } else {
      workspace = take_bytes(storage, sizes.total);
    }
    arena parts(workspace, op);
    for (std::size_t b = 0; b < buckets.size(); ++b)
      memory[b].mask = parts.take<mask_word>(buckets[b].mask_words());
    usual_messages_ = parts.rest();
    place_messages(op);
    pool = shared;
  }
  //! Puts the messages of the next steps into the workspace.
  void place_messages(caller op) { place_messages(op, sizes.messages, usual_messages_); }
  SCAPE_COLD void place_messages(caller op, message_sizes<C> const& bytes,
                                 std::span<std::byte> where) {
    arena parts(where, op);
    for (std::size_t b = 0; b < memory.size(); ++b)  // adjacent, for a shared all-to-all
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

  //! Continues between two steps.
  SCAPE_COLD void resume(caller op, rule_scalars const& rule) {
    bucket_scalars fresh{.for_sums = {.scalars = rule}};
    begin_step{&fresh.for_sums, op.size}();
    runtime::copy(op, scalars, &fresh, sizeof(fresh));
    unsent = memory.size();
    pieces = flush_pieces::none;
    place_messages(op);
  }
  [[nodiscard]] bool has_sent() const noexcept { return unsent < memory.size(); }

  bucket_sizes<C> sizes;

  // In the caller's storage.
  staged_residual<context_type> residual;
  bucket_scalars* scalars;
  std::span<double> squares;             //!< by bucket: of the mean gradient in this rank's shard
  std::span<group_arguments> arguments;  //!< for an update that overlaps with the next forward pass
  std::span<std::byte> workspace;        //!< the buckets' masks, their messages, and the pool
  //! In turn: `shared` or a delayed step's copies, the top-k's scratch memory, and the decoding of
  //! the mask.
  std::span<std::byte> pool;

  // In the workspace, unless a step needs more: see optimizer_state::make_room().
  //! In turn: the outgoing messages of all buckets, the all-gathers of two, and the sums of a
  //! skipped step.
  std::span<std::byte> shared;
  std::span<std::byte> blocks;  //!< for the collectives that a delayed step's buckets share
  std::span<std::byte> piece;   //!< for one bucket of a flush, in place of all the rest
  bool has_inboxes = true;      //!< see message_sizes
  std::vector<bucket_memory> memory;

  typename runtime::beside side_stream;  //!< for kernels and collectives beside the model's work

  // Where the step stands. Tensors and buckets are completed from the last to the first, and each
  // of the four cursors counts those that are not.
  static constexpr int complete = -1;
  std::vector<int> added;               //!< by tensor: its gradients so far, or `complete`
  std::vector<std::int64_t> listed_in;  //!< by tensor: the last of `lists` that had it
  std::int64_t lists = 0;               //!< of gradients, handed over so far
  std::size_t awaited = 0;              //!< tensors
  std::size_t unreduced = 0;            //!< batches of a node
  std::size_t unsent;                   //!< buckets
  std::size_t unsummed = 0;             //!< buckets
  bucket_group group;                   //!< of the bucket that was packed last
  step_milliseconds milliseconds;       //!< of adding this step's gradients
  bool marked = false;                  //!< the last update has recorded weights_ready
  flush_pieces pieces = flush_pieces::none;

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
