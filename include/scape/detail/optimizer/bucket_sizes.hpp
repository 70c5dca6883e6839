// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Computes the sizes of the working buffers of an optimizer with buckets. The sizes are equal on
//! all ranks.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/comm/routes.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/shape.hpp>

namespace scape::detail {

//! The sizes in bytes of one step's message buffers. tensor_intake describes each buffer.
template <communicator C>
struct message_sizes {
  using context_type = typename C::context_type;
  static constexpr bool on_device = uses_device_memory<context_type>;

  //! `most[b]` is the largest number of values that the mask selects in one shard of bucket b.
  SCAPE_COLD message_sizes(std::span<layout const> buckets, step_config const& config,
                           std::span<std::int64_t const> most, bool sends_each)
      : has_inboxes(sends_each) {
    auto const& o = config.options;
    auto const ranks = buckets[0].shards();
    workspace_size sent;
    std::int64_t block = 0;
    for (std::size_t b = 0; b < buckets.size(); ++b) {
      auto const& l = buckets[b];
      transfer_buffers::bounds bytes =
          transfer_buffers::most_bytes(l, o.format, seal_bytes<C>, most[b]);
      // Buckets that share an all-to-all pad their outgoing messages to the longest one.
      if (on_device || o.chunks > 0) bytes.others = bytes.received;
      if (!has_inboxes) bytes = {.own = bytes.own};
      workspace_size in, gathered, sums;
      in.add<std::byte>(bytes.own).add<std::byte>(bytes.received);
      in.add<double>(window_count(l.max_shard_size()));
      in.add_bytes(kept_sums_bytes<C>(l, o.format, most[b]));
      incoming.push_back(in.add_bytes(mask_index<context_type>::bytes(l, ranks)).bytes());
      outgoing.push_back(at(bytes.others));
      sent.add<std::byte>(bytes.others);
      gathered.add<std::byte>(bytes.gathered);
      auto const halves = std::min<std::size_t>(buckets.size(), 2);
      shared = std::max({shared, halves * gathered.bytes(), sums.add<float>(most[b]).bytes()});
      block += bytes.own;
    }
    // Reserve room for one all-gather of all buckets: see weight_update::joint_blocks().
    auto joint = has_inboxes ? ranks * block : 0;
    if (!config.sizes_follow_density())
      joint = on_device ? std::min(joint, shared_collective_bytes) : 0;
    shared = std::max({shared, sent.bytes(), at(joint)});
    if (o.delay > 0) blocks = at(ranks * block);
  }
  [[nodiscard]] std::size_t bytes() const noexcept {
    workspace_size size;
    for (auto const each : incoming) size.add_bytes(each);
    return size.add_bytes(blocks).add_bytes(shared).bytes();
  }

  //! Whether each bucket has its own send and receive buffers. If not, all buckets use `blocks`.
  bool has_inboxes;
  //! The bytes of each bucket's receive and send buffers.
  std::vector<std::size_t> incoming, outgoing;
  std::size_t blocks = 0, shared = 0;
};

//! The buffer sizes that suffice for every scheduled step after a short warm-up. Here
//! `messages.shared` is the size of the whole tensor_intake::pool.
template <communicator C>
struct bucket_sizes {
  using context_type = typename C::context_type;
  using index = mask_index<context_type>;

  SCAPE_COLD bucket_sizes(optimizer_shape const& shape, step_config const& config)
      : most(most_of(shape, config)),
        messages(shape.bucket_layouts(), config, most,
                 !config.sizes_follow_density() || config.options.delay == 0 ||
                     config.delay_start() > config.short_warm_up()) {
    workspace_size all;
    for (std::size_t b = 0; auto const& l : shape.bucket_layouts()) {
      all.add<mask_word>(l.mask_words());
      workspace_size topk;
      topk.add<mask_word>(l.words_per_shard());
      if (most.size() > 1) topk.add<mask_word>(l.words_per_shard());
      topk.add_bytes(partitioned_topk_mask_bytes<context_type>(l));
      // A delayed top-k needs a temporary shard of the residual: see spread_shortlist().
      if (config.options.delay > 0)
        topk.add_bytes(config.residual_type().bytes(l.max_shard_size()));
      selection = std::max(selection, topk.bytes());
      piece = std::max(piece, piece_bytes(l, config));
      splits_flush |= largest_count(l.plan(1, 0)) > most[b++];
    }
    messages.shared = std::max({messages.shared, selection, decoding_bytes(shape, config)});
    if (config.options.delay > 0) add_delay(shape, config);
    total = all.add_bytes(messages.bytes()).bytes();
  }

  std::vector<std::int64_t> most;  //!< For each bucket, the most values selected in one shard.
  message_sizes<C> messages;
  std::size_t selection = 0;  //!< The bytes of the pool that the top-k uses.
  std::size_t copies = 0;     //!< The bytes for a delayed step's copies of weights and residuals.
  std::size_t total = 0;      //!< The bytes of all messages and of the buckets' masks.
  std::size_t piece = 0;      //!< The bytes that a flush needs to send any one bucket densely.
  //! Whether a flush must send one bucket at a time, because its messages do not all fit at once.
  bool splits_flush = false;

 private:
  static std::vector<std::int64_t> most_of(optimizer_shape const& shape,
                                           step_config const& config) {
    std::vector<std::int64_t> result;
    for (auto const& l : shape.bucket_layouts()) result.push_back(config.most_scheduled(l));
    return result;
  }
  //! Returns the bytes that bucket_exchange::prepare_piece() needs to send one bucket densely.
  static std::size_t piece_bytes(layout const& l, step_config const& config) {
    workspace_size size;
    size.add<float>(l.max_shard_size()).add<mask_word>(l.mask_words());
    return size.add_bytes(message_bytes<C>(l, config.options.format, l.max_shard_size())).bytes();
  }
  //! Returns the scratch bytes for decoding a mask, which hold a copy of all ranks' encoded masks.
  //! Loaded masks and the mask of a flush may be denser, but are never sent and need no room. A
  //! short warm-up decodes its masks in its own memory.
  SCAPE_COLD static std::size_t decoding_bytes(optimizer_shape const& shape,
                                               step_config const& config) {
    auto const& all = shape.sharded();
    auto const plain = lagged_mask_allgather<C>::scratch_bytes(all);
    if (!config.sizes_follow_density()) return plain;
    std::vector<std::int64_t> counts(at(all.shards()));
    for (auto const& l : shape.bucket_layouts()) {
      auto const plan = l.plan(config.options.density);
      for (std::size_t p = 0; p < counts.size(); ++p) counts[p] += plan.counts[p];
    }
    auto words = block_words(all);
    for (int p = 0; p < all.shards(); ++p)
      words = std::max(words, mask_code(all.shard_size(p), counts[at(p)]).words());
    auto const unused = std::max<std::int64_t>(all.words_per_shard() - words - words % 2, 0);
    return plain - at(unused * all.shards()) * sizeof(mask_word) + workspace_alignment;
  }
  static std::int64_t block_words(layout const& l) {
    return l.masks_are_blocks() ? block_count(l.words_per_shard(), l.block_length()) : 0;
  }
  //! Adds room for a delayed step's copies of weights and residuals. If `blocks` is sized for dense
  //! steps, the copies use the part that sparse messages leave free. Otherwise they lie in the pool
  //! after the top-k's scratch memory, until the decoding of the next mask overwrites them.
  void add_delay(optimizer_shape const& shape, step_config const& config) {
    auto const& all = shape.sharded();
    workspace_size encoding, copied, blocks;
    encoding.add<mask_word>(block_words(all)).add_bytes(index::bytes(all, 1));
    selection = std::max(selection, encoding.bytes());
    std::int64_t block = 0;
    for (auto const& l : shape.bucket_layouts()) {
      auto const k = config.most_delayed(l);
      auto const residuals = config.residual_type().bytes(k);
      copied.add<float>(k).add_bytes(residuals).add_bytes(residuals);
      copied.add<mask_word>(l.words_per_shard()).add_bytes(index::bytes(l, 1));
      block += message_shape(config.options.format, l.max_shard_size(), k).bytes() + seal_bytes<C>;
    }
    blocks.add<std::byte>(all.shards() * block).add<std::byte>((all.shards() - 1) * block);
    copies = copied.bytes();
    auto const in_pool = config.sizes_follow_density() ? copies : 0;
    messages.blocks = std::max(messages.blocks, blocks.bytes() + copies - in_pool);
    messages.shared = std::max(messages.shared, selection + in_pool);
  }
};

}  // namespace scape::detail
