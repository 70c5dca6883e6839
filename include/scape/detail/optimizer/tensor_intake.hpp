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
#include <scape/detail/optimizer/shape.hpp>
#include <scape/detail/optimizer/staged_residual.hpp>
#include <scape/detail/update/bucket_scalars.hpp>
#include <scape/lagged_mask_allgather.hpp>

namespace scape::detail {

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
    std::span<std::byte> outgoing;  //!< this and the next: within the pool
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
    for (auto const& l : shape.bucket_layouts()) {
      size.add<mask_word>(l.mask_words()).add<std::int64_t>(2 * std::int64_t{l.shards()});
      size.add_bytes(incoming_bytes(l, config));
    }
    size.add_bytes(slot_bytes(shape, config)).add_bytes(slot_bytes(shape, config));
    size.add<bucket_scalars>(1).add<double>(std::ssize(shape.bucket_layouts()));
    size.add<group_arguments>(shape.layout.parameter_groups());
    size.add_bytes(pool_bytes(shape, config));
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
      : residual(all, shape.bucket_layouts(), slot_bytes(shape, config), storage),
        scalars(storage.take<bucket_scalars>(1).data()),
        squares(storage.take<double>(std::ssize(shape.bucket_layouts()))),
        arguments(storage.take<group_arguments>(shape.layout.parameter_groups())),
        pool(take_bytes(storage, pool_bytes(shape, config))),
        memory(buckets.size()),
        added(shape.layout.spans().size()),
        listed_in(added.size()),
        unsent(buckets.size()) {
    for (std::size_t b = 0; b < buckets.size(); ++b)  // adjacent, for a shared all-to-all
      memory[b].incoming = take_bytes(storage, incoming_bytes(*buckets[b].layout, config));
    arena outgoing(pool, op);
    for (std::size_t b = 0; b < buckets.size(); ++b) {
      auto const& l = *buckets[b].layout;
      auto& own = memory[b];
      own.mask = storage.take<mask_word>(l.mask_words());
      own.words = storage.take<std::int64_t>(std::ssize(buckets[b].words));
      own.outgoing = outgoing.take<std::byte>(most_bytes(l, config).others);
      own.gathered = arena(pool.subspan(b % 2 * (pool.size() / 2)), op).rest();
      runtime::copy(op, own.words.data(), buckets[b].words.data(), own.words.size_bytes());
    }
  }

  //! Continues between two steps.
  SCAPE_COLD void resume(caller op, rule_scalars const& rule) {
    bucket_scalars fresh{.for_sums = {.scalars = rule}};
    begin_step{&fresh.for_sums, op.size}();
    runtime::copy(op, scalars, &fresh, sizeof(fresh));
    unsent = memory.size();
  }
  [[nodiscard]] bool has_sent() const noexcept { return unsent < memory.size(); }

  // In the caller's storage.
  staged_residual<context_type> residual;
  bucket_scalars* scalars;
  std::span<double> squares;             //!< by bucket: of the mean gradient in this rank's shard
  std::span<group_arguments> arguments;  //!< for an update that overlaps with the next forward pass
  //! In turn: the outgoing messages of all buckets, the all-gathers of two, the sums of a skipped
  //! step, the top-k's scratch memory, and the decoding of the mask.
  std::span<std::byte> pool;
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

 private:
  static transfer_buffers::bounds most_bytes(layout const& l, step_config const& config) {
    auto most = transfer_buffers::most_bytes(l, config.options.format, seal_bytes<C>);
    bool const may_pad = uses_device_memory<context_type> || config.options.chunks > 0;
    if (may_pad) most.others = most.received;
    return most;
  }
  static std::size_t incoming_bytes(layout const& l, step_config const& config) {
    auto const most = most_bytes(l, config);
    workspace_size size;
    size.add<std::byte>(most.own).add<std::byte>(most.received);
    size.add<double>(window_count(l.max_shard_size()));
    return size.add_bytes(mask_index<context_type>::bytes(l, l.shards())).bytes();
  }
  static std::size_t slot_bytes(optimizer_shape const& shape, step_config const& config) {
    if (!uses_device_memory<context_type> || !config.options.offload_residual) return 0;
    std::int64_t longest = 0;
    for (auto const& l : shape.bucket_layouts()) longest = std::max(longest, l.size());
    return config.residual_type().bytes(longest);
  }
  SCAPE_COLD static std::size_t pool_bytes(optimizer_shape const& shape,
                                           step_config const& config) {
    workspace_size outgoing;
    std::size_t most = lagged_mask_allgather<C>::scratch_bytes(shape.sharded());
    std::int64_t joint = 0;
    for (auto const& l : shape.bucket_layouts()) {
      auto const messages = most_bytes(l, config);
      if (uses_device_memory<context_type>) joint += messages.own + messages.received;
      outgoing.add<std::byte>(messages.others);
      workspace_size gathered, sums, selection;
      gathered.add<std::byte>(messages.gathered);
      sums.add<float>(l.max_shard_size());
      selection.add<mask_word>(l.words_per_shard());
      if (shape.bucket_layouts().size() > 1) selection.add<mask_word>(l.words_per_shard());
      selection.add_bytes(partitioned_topk_mask_bytes<context_type>(l));
      if (config.options.delay > 0)  // see spread_shortlist()
        selection.add_bytes(config.residual_type().bytes(l.max_shard_size()));
      auto const halves = std::min<std::size_t>(shape.bucket_layouts().size(), 2);
      most = std::max({most, halves * gathered.bytes(), sums.bytes(), selection.bytes()});
    }
    joint = std::min(joint, shared_collective_bytes);  // see weight_update::joint_blocks()
    return std::max({most, outgoing.bytes(), at(joint)});
  }
};

}  // namespace scape::detail
