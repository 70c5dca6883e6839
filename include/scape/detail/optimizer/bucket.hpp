// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A bucket is a range of the optimizer's vector that is sharded over all ranks and sent as a unit.
//! Without options.buckets the whole vector is one bucket.

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/bucket_scalars.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/density_schedule.hpp>
#include <scape/detail/optimizer/scaled_groups.hpp>
#include <scape/detail/primitives/transfer.hpp>
#include <scape/partitioned_topk_mask.hpp>

namespace scape::detail {

//! The data that a bucket's all-to-all passes on to its update. It points into the message memory.
struct bucket_in_flight {
  masked_shards shards = {};  //!< The step's mask for this bucket, with its index built.
  transfer_buffers buffers = {};
  std::span<std::byte> scratch = {};  //!< The memory left after the index and the buffers.
  received_messages received = {};
  float const* sums = nullptr;  //!< The sums of the received messages if cached, or else null.
  std::byte* own_changes = nullptr;
  //! The weight updates of all shards, once they are all-gathered.
  message_set changes = no_messages;

  // A damped or delayed update pass does not write the weights. A delayed one reads the selected
  // weights from the packed copy `old_weights`: see update_job.
  bool writes_weights = true;
  void const* old_weights = nullptr;
  struct listed {
    masked_shards shard = {};
    void const* residuals = nullptr;
    std::int64_t most = 0;  //!< An upper bound on the set bits, which stands for their count.
  };
  //! The candidates for a delayed step's top-k: the coordinates that were sent, and the
  //! best-scoring unsent ones.
  listed shortlist = {};
  bool has_shortlist = false;
};

template <communicator C>
struct bucket {
  using context_type = typename C::context_type;

  static void add_storage(workspace_size& size, scape::layout const& l) {
    scaled_groups<context_type>::add_storage(size, l);
    size.add<topk_hint>(most_per_shard(l, &scape::layout::groups));
  }
  //! Creates the bucket that follows `before`, or the first bucket if `before` is null. `l`,
  //! `config` and `chosen` must outlive it.
  SCAPE_COLD bucket(caller op, scape::layout const& l, step_config const& config,
                    chosen_densities const& chosen, bucket const* before, std::int64_t first_weight,
                    arena& storage)
      : layout(&l),
        model_begin(first_weight),
        begin(before == nullptr ? 0 : before->end()),
        owned_begin(before == nullptr ? 0
                                      : before->owned_begin + before->layout->shard_size(op.rank)),
        own_weights(first_weight + l.begin(op.rank)),
        words(2 * at(op.size)),
        scaled(op, l, op.rank, storage),
        hints(storage.take<topk_hint>(std::ssize(l.groups(op.rank)))),
        densities(l, config, chosen),
        plan(l.plan(1)),
        next_plan(plan) {
    auto* const first = words.data();
    for (int p = 0; p < op.size; ++p) {
      first[p] = before == nullptr ? 0 : before->words.data()[op.size + p];
      first[op.size + p] = first[p] + mask_words(l.shard_size(p));
    }
  }
  SCAPE_COLD bucket(bucket&&) noexcept = default;
  SCAPE_NOINLINE ~bucket() = default;

  [[nodiscard]] std::int64_t end() const noexcept { return begin + layout->size(); }
  //! The transfer exists from the start of the all-to-all until the end of the update.
  [[nodiscard]] transfer<C>& exchange() {
    return *sent;  // NOLINT(bugprone-unchecked-optional-access)
  }
  //! Returns `ctx` with its scratch memory set to the memory that the bucket's messages leave free.
  [[nodiscard]] context_type beside_messages(context_type ctx) const noexcept {
    ctx.scratch = flight.scratch;
    return ctx;
  }
  //! Returns a function object that copies this bucket's bits from a global mask to `to`. `ranges`
  //! must hold the member `words`, on the same device as the masks.
  [[nodiscard]] bucket_mask_word mask_copy(std::span<mask_word const> global,
                                           std::int64_t const* ranges, mask_word* to) const {
    auto const ranks = layout->shards();
    auto const stride = std::ssize(global) / ranks;
    return {global.data(), stride, ranges, ranges + ranks, to, layout->words_per_shard()};
  }

  //! Clears the top-k hints, and restarts the density schedule at step number `call`.
  SCAPE_COLD void resume(caller op, std::int64_t call) {
    std::vector<topk_hint> const none(hints.size());
    runtime<context_type>::copy(op, hints.data(), none.data(), hints.size_bytes());
    densities.resume(call);
  }
  //! Plans a step's message sizes from a global mask of a checkpoint. Call it after resume(), once
  //! for each pending mask in the order of their steps.
  void adopt(std::span<mask_word const> loaded) {
    std::vector<mask_word> mask(at(layout->mask_words()));
    auto const copy = mask_copy(loaded, words.data(), mask.data());
    for (std::int64_t i = 0; i < std::ssize(mask); ++i) copy(i);
    densities.add_loaded(mask);
  }

  scape::layout const* layout;
  std::int64_t model_begin;  //!< The bucket's offset in the model's weights.
  std::int64_t begin;        //!< The bucket's offset in the residual.
  std::int64_t owned_begin;  //!< The offset of this rank's shard in its sharded state arrays.
  std::int64_t own_weights;  //!< The offset of this rank's shard in the model's weights.
  //! The bucket's range of words within each rank's block of a global mask. The vector holds the
  //! start offsets for all ranks, followed by the end offsets.
  std::vector<std::int64_t> words;

  scaled_groups<context_type> scaled;
  std::span<topk_hint> hints;
  density_schedule densities;
  send_plan plan, next_plan;

  // These members are valid only during a step.
  bucket_in_flight flight;
  //! The bucket's transfer, which runs first the all-to-all and then the all-gather.
  std::optional<transfer<C>> sent;
};

}  // namespace scape::detail
