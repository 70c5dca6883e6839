// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The bytes that the steps of an optimizer with buckets work in. They are equal on all ranks.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/comm/routes.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/shape.hpp>

namespace scape::detail {

//! The messages of one step. tensor_intake describes the parts.
template <communicator C>
struct message_sizes {
  using context_type = typename C::context_type;
  static constexpr bool on_device = uses_device_memory<context_type>;

  //! No shard of bucket b sends more than `most[b]` values.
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
      if (on_device || o.chunks > 0) bytes.others = bytes.received;  // they may be padded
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
    auto joint = has_inboxes ? ranks * block : 0;  // see weight_update::joint_blocks()
    if (!config.is_always_sparse())
      joint = on_device ? std::min(joint, shared_collective_bytes) : 0;
    shared = std::max({shared, sent.bytes(), at(joint)});
    if (o.delay > 0) blocks = at(ranks * block);
  }
  [[nodiscard]] std::size_t bytes() const noexcept {
    workspace_size size;
    for (auto const each : incoming) size.add_bytes(each);
    return size.add_bytes(blocks).add_bytes(shared).bytes();
  }

  bool has_inboxes;                             //!< false if buckets travel only in `blocks`
  std::vector<std::size_t> incoming, outgoing;  //!< by bucket
  std::size_t blocks = 0, shared = 0;
};

//! What the storage holds for all scheduled steps. Its `messages.shared` is the whole pool.
template <communicator C>
struct bucket_sizes {
  using context_type = typename C::context_type;
  using index = mask_index<context_type>;

  SCAPE_COLD bucket_sizes(optimizer_shape const& shape, step_config const& config)
      : most(most_of(shape, config)),
        messages(
            shape.bucket_layouts(), config, most,
            !config.is_always_sparse() || config.options.delay == 0 || config.delay_start() > 0) {
    workspace_size all;
    for (std::size_t b = 0; auto const& l : shape.bucket_layouts()) {
      all.add<mask_word>(l.mask_words());
      workspace_size topk;
      topk.add<mask_word>(l.words_per_shard());
      if (most.size() > 1) topk.add<mask_word>(l.words_per_shard());
      topk.add_bytes(partitioned_topk_mask_bytes<context_type>(l));
      if (config.options.delay > 0)  // see spread_shortlist()
        topk.add_bytes(config.residual_type().bytes(l.max_shard_size()));
      selection = std::max(selection, topk.bytes());
      piece = std::max(piece, piece_bytes(l, config));
      splits_flush |= largest_count(l.plan(1, 0)) > most[b++];
    }
    messages.shared = std::max({messages.shared, selection, decoding_bytes(shape, config)});
    if (config.options.delay > 0) add_delay(shape, config);
    total = all.add_bytes(messages.bytes()).bytes();
  }

  std::vector<std::int64_t> most;  //!< by bucket: values of one shard
  message_sizes<C> messages;
  std::size_t selection = 0;  //!< the top-k's part of the pool
  std::size_t copies = 0;     //!< of a delayed step: see add_delay()
  std::size_t total = 0;      //!< the messages and the buckets' masks
  std::size_t piece = 0;      //!< of one bucket of a flush
  bool splits_flush = false;  //!< its messages do not fit all at once

 private:
  static std::vector<std::int64_t> most_of(optimizer_shape const& shape,
                                           step_config const& config) {
    std::vector<std::int64_t> result;
    for (auto const& l : shape.bucket_layouts()) result.push_back(config.most_scheduled(l));
    return result;
  }
  //! See bucket_exchange::prepare_piece().
  static std::size_t piece_bytes(layout const& l, step_config const& config) {
    workspace_size size;
    size.add<float>(l.max_shard_size()).add<mask_word>(l.mask_words());
    return size.add_bytes(message_bytes<C>(l, config.options.format, l.max_shard_size())).bytes();
  }
  //! The ring copies the ranks' codes before it decodes them. Loaded masks and that of a flush do
  //! not travel.
  static std::size_t decoding_bytes(optimizer_shape const& shape, step_config const& config) {
    auto const& all = shape.sharded();
    auto const plain = lagged_mask_allgather<C>::scratch_bytes(all);
    if (!config.is_always_sparse()) return plain;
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
  //! A delayed step's copies take what its messages leave of dense blocks. Without those they
  //! follow `selection` in the pool, until the step decodes the next mask.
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
    auto const in_pool = config.is_always_sparse() ? copies : 0;
    messages.blocks = std::max(messages.blocks, blocks.bytes() + copies - in_pool);
    messages.shared = std::max(messages.shared, selection + in_pool);
  }
};

}  // namespace scape::detail
