// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Masks travel behind the computation and are used `lag` steps after they were made.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/block_mask.hpp>
#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/base/seal.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/mask_codec.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! A ring of max(lag, 1) global masks. The mask of step s lives in slot s mod slots(), so a
//! captured step can be replayed. At step t: wait(ctx, t) gives the mask to use now; when it is no
//! longer needed, start(ctx, comm, t + lag, plan) sends what is in local(t + lag), which is written
//! after that wait. With lag 0, start comes first.
//!
//! A mask with k of n bits travels in about k (2 + log2(n / k)) bits, or n if that is less; how
//! many follows from the plan, so all ranks agree without asking. With block top-k, k and n count
//! blocks.
template <communicator C>
class lagged_mask_allgather {
 public:
  using context_type = typename C::context_type;

  //! The number of masks in the ring.
  //! @param lag  as for the constructor
  [[nodiscard]] static std::int64_t slots(int lag) noexcept { return std::max(lag, 1); }
  //! Words of the caller's storage. With these, the mask of step t stays valid after
  //! start(t + lag), until wait(t + lag).
  //! @param layout, lag  as for the constructor
  //! Throws argument_error if the lag exceeds max_lag.
  [[nodiscard]] static std::int64_t storage_words(layout const& layout, int lag) {
    auto const compact = compact_storage_words(layout, lag);
    return compact + slots(lag) * (layout.mask_words() + seal_words * layout.shards());
  }
  //! About half of that, for callers that are done with the mask of step t at start(t + lag).
  //! @param layout, lag  as for the constructor
  [[nodiscard]] static std::int64_t compact_storage_words(layout const& layout, int lag) {
    detail::expect_at_most("lagged_mask_allgather", "the lag", lag, max_lag);
    return slots(lag) *
           (layout.mask_words() + seal_words * layout.shards() + layout.words_per_shard());
  }
  //! Scratch bytes of start(), wait(), wait_all() and drain().
  //! @param layout  as for the constructor
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout) {
    auto const index = mask_index::bytes(layout, layout.shards());
    auto size = workspace_size().template add<mask_word>(layout.mask_words()).add_bytes(index);
    if (layout.masks_are_blocks()) {
      auto const words = detail::block_count(layout.words_per_shard(), layout.block_length());
      size.template add<mask_word>(layout.shards() * words).add_bytes(index);
    }
    return size.bytes();
  }

  //! Refers to `layout` and `storage` for as long as it lives. Not collective.
  //! @param layout   has one shard per rank, and is equal on all ranks
  //! @param rank     this rank in the communicator that start() will get
  //! @param lag      the steps from a mask's selection to its use, from 0 to max_lag
  //! @param storage  storage_words() or compact_storage_words() zeros, in the context's memory
  //! Throws argument_error if the rank, the lag or the length of the storage is wrong.
  lagged_mask_allgather(layout const& layout, int rank, int lag, context_span<C, mask_word> storage)
      : layout_(&layout), rank_(rank), lag_(lag), storage_(storage) {
    constexpr auto who = "lagged_mask_allgather";
    detail::expect(lag >= 0, who, "the lag is negative");
    detail::expect(rank >= 0 && rank < layout.shards(), who, [&] {
      return detail::concat({"rank ", rank, " is not one of the layout's ", layout.shards()});
    });
    auto const compact = compact_storage_words(layout, lag);
    if (std::ssize(storage) != compact) {
      detail::expect_equal(who, "the length of the storage", std::ssize(storage),
                           storage_words(layout, lag), "see storage_words()");
    }
    inbox_ = storage.subspan(at(compact));
    in_flight_ = std::vector<flight>(at(slots(lag)));
    counts_.resize(at(layout.shards()));
    for (auto& f : in_flight_) f.bits.reserve(counts_.size());
    codes_ = std::vector<detail::mask_code>(counts_.size());
    if (layout.masks_are_blocks()) blocks_ = detail::layout_of_blocks(layout);
  }

  [[nodiscard]] int lag() const noexcept { return lag_; }
  //! Skips the count of the bits, and its six kernel launches per mask on CUDA. Only for masks that
  //! partitioned_topk_mask made from the plan: a wrong count is then undefined behaviour.
  void assume_exact_counts() noexcept { checked_ = false; }

  //! The global mask of `step`, layout.mask_words() words; of no use while it is in flight.
  //! @param step  the step that uses the mask, from 0
  [[nodiscard]] SCAPE_NOINLINE std::span<mask_word> global(std::int64_t step) const noexcept {
    auto const words = at(layout_->mask_words());
    return storage_.subspan(slot(step) * words, words);
  }
  //! All of them, in the order of their slots.
  [[nodiscard]] std::span<mask_word> masks() const noexcept {
    return storage_.first(at(slots(lag_) * layout_->mask_words()));
  }
  //! This rank's block of the mask of `step`, words_per_shard() words; not a part of global(), and
  //! to be left alone from start() to wait().
  //! @param step  the step that uses the mask, from 0
  [[nodiscard]] SCAPE_NOINLINE std::span<mask_word> local(std::int64_t step) const noexcept {
    auto const words = at(layout_->words_per_shard());
    return storage_.subspan(at(slots(lag_)) * inbox_words() + slot(step) * words, words);
  }

  //! Starts gathering local(step) into the slot of `step`. Collective.
  //! @param ctx   scratch: scratch_bytes(layout); on CUDA the gather follows the work on ctx.stream
  //! @param comm  has one rank per shard; it must live until the mask is waited for
  //! @param step  the step that uses the mask, from 0
  //! @param plan  equal on all ranks; local(step) must have plan.counts[rank] set bits
  //! Throws argument_error before anything is changed, if the slot's last mask is still in flight
  //! or the bits do not fit the plan; for the latter on CUDA, see scape::synchronize.
  void start(context_type const& ctx, C& comm, std::int64_t step, send_plan const& plan) {
    auto const who = expect_free(ctx, comm, step);
    detail::expect_plan(who, *layout_, plan);
    arena scratch(ctx.scratch, who);
    detail::masked_shards own{layout_, rank_, std::span(plan.counts).subspan(at(rank_), 1),
                              local(step).data()};
    if (checked_) mask_index::check(who, ctx, own, scratch);
    bool const in_blocks = plan.whole_blocks && layout_->masks_are_blocks();
    auto const longest = plan_codes(plan.counts, in_blocks);
    auto const bits = in_blocks ? contract(who, ctx, own, scratch) : local(step);
    auto const stride = longest + (has_room_for_seals(longest) ? seal_words : 0);
    encode_mask(who, detail::with_scratch(ctx, scratch), bits, codes_[at(rank_)],
                inbox(step).subspan(at(rank_ * stride), at(longest)), own.skip);
    in_flight_[slot(step)].bits = plan.counts;
    in_flight_[slot(step)].in_blocks = in_blocks;
    gather(who, ctx, comm, step, longest, stride);
  }
  //! The same for masks with any number of bits, which travel uncompressed.
  //! @param ctx, comm, step  as with a plan, but the call takes no scratch memory
  void start(context_type const& ctx, C& comm, std::int64_t step) {
    auto const who = expect_free(ctx, comm, step);
    auto const own = local(step);
    copy_words(who, ctx, own, inbox(step).subspan(at(rank_) * own.size()));
    in_flight_[slot(step)].bits.clear();
    gather(who, ctx, comm, step, std::ssize(own), std::ssize(own));
  }

  //! Completes the mask of `step` if it is in flight, and returns global(step).
  //! @param ctx   scratch: scratch_bytes(layout); on CUDA ctx.stream waits, and the host does not
  //! @param step  as it was passed to start()
  //! Throws peer_error if a peer fails, or its mask does not fit the plan. In the latter case on
  //! CUDA, that rank's block is cleared instead, and scape::synchronize throws.
  std::span<mask_word const> wait(context_type const& ctx, std::int64_t step) {
    auto& sent = in_flight_[slot(step)];
    auto const all = global(step), own = local(step);
    if (!sent.handle) return all;
    detail::caller const who{"lagged_mask_allgather", rank_, layout_->shards()};
    expect_apart(who, ctx.scratch);
    arena scratch(ctx.scratch, who);
    auto const arrived = inbox(step).first(at(sent.words * layout_->shards()));
    // Plain masks are complete as they arrive; codes must not lie where they are decoded to.
    auto const codes = sent.bits.empty() ? all
                       : inbox_.empty() || is_sealed(sent)
                           ? scratch.take<mask_word>(std::ssize(arrived))
                           : arrived;
    bool const in_blocks = !sent.bits.empty() && sent.in_blocks;
    auto const decoded = in_blocks ? scratch.take<mask_word>(blocks_.mask_words()) : all;
    if (!sent.bits.empty() && scratch.rest().size() < mask_index::bytes(*layout_, who.size)) {
      detail::expect_scratch(who, ctx.scratch.size(), scratch_bytes(*layout_));
    }
    auto handle = std::move(*sent.handle);
    sent.handle.reset();
    if (!sent.arrived) handle.wait(ctx);
    if (!is_sealed(sent)) {
      copy_words(who, ctx, arrived, codes);
    } else if constexpr (seal_words > 0) {
      runtime::for_each_index(who, ctx, std::ssize(codes),
                              detail::copy_intact_masks{arrived.data(), sent.words, sent.stride,
                                                        seals(step).data(), codes.data()});
    }
    if (sent.bits.empty()) return all;
    plan_codes(sent.bits, in_blocks);
    decode_masks(who, detail::with_scratch(ctx, scratch), codes, codes_, decoded);
    if (in_blocks) {
      runtime::for_each_index(
          who, ctx, std::ssize(all),
          detail::expand_blocks{decoded.data(), blocks_.words_per_shard(), all.data(),
                                std::ssize(own), layout_->block_length(),
                                detail::end_bit(*layout_)});
    }
    copy_words(who, ctx, own, all.subspan(at(rank_) * own.size()));
    detail::masked_shards shards{layout_, 0, sent.bits, all.data()};
    shards.gathered = true;
    if (checked_) mask_index::check(who, ctx, shards, scratch);
    return all;
  }

  //! Payload bytes that this rank receives of the mask that was last started.
  [[nodiscard]] std::int64_t received_bytes() const noexcept {
    return last_words_ * std::int64_t{sizeof(mask_word)} * (layout_->shards() - 1);
  }

  //! Waits for the all-gathers in flight, but leaves decoding to wait(). Throws what the
  //! communicator throws.
  //! @param ctx  needs no scratch memory; on CUDA ctx.stream waits, and the host does not
  void wait_for_transfers(context_type const& ctx) {
    for (auto& sent : in_flight_) {
      if (!sent.handle || sent.arrived) continue;
      auto handle = std::exchange(sent.handle, std::nullopt);  // a failed mask is never decoded
      handle->wait(ctx);
      sent.handle = std::move(handle);
      sent.arrived = true;
    }
  }
  //! Calls wait() for everything in flight.
  //! @param ctx  as for wait()
  void wait_all(context_type const& ctx) {
    for (std::int64_t s = 0; s < slots(lag_); ++s) wait(ctx, s);
  }
  [[nodiscard]] bool in_flight() const noexcept {
    return std::any_of(in_flight_.begin(), in_flight_.end(),
                       [](auto const& f) { return f.handle.has_value(); });
  }
  //! Drops the handles of what is in flight, which leaves these masks undefined.
  void forget() noexcept {
    for (auto& f : in_flight_) f.handle.reset();
  }
  //! Completes everything in flight, or gives it up if the communicator has failed: then it returns
  //! false. Nothing writes into the masks any more. Waits until an nccl_communicator_ref that
  //! failed is aborted by its owner.
  //! @param ctx   as for wait(), but on CUDA the call synchronizes ctx.stream
  //! @param comm  the one that start() got
  bool drain(context_type const& ctx, C& comm) {
    bool complete = true;
    detail::caller const who{"lagged_mask_allgather", comm.rank(), comm.size()};
    runtime::drain(who, beside_.after(who, ctx), comm);
    for (std::int64_t s = 0; s < slots(lag_); ++s) {
      try {
        wait(ctx, s);
      } catch (std::exception const&) {  // a peer is gone, and so is its mask
        complete = false;
      }
    }
    runtime::finish(who, ctx);
    return complete;
  }

 private:
  using runtime = detail::runtime<context_type>;
  using mask_index = detail::mask_index<context_type>;
  // The storage has masks(), the seals of each slot, local() of each slot, and inbox_.
  static constexpr std::int64_t seal_words =
      detail::seal_bytes<C> / std::int64_t{sizeof(mask_word)};
  struct flight {
    std::optional<detail::sealed_collective<C>> handle;
    std::vector<std::int64_t> bits;  // by shard; none without a plan
    std::int64_t words = 0;          // of each
    std::int64_t stride = 0;         // more than that if a seal follows each
    bool in_blocks = false;
    bool arrived = false;  // the handle has been waited for
  };

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  [[nodiscard]] SCAPE_NOINLINE std::size_t slot(std::int64_t step) const noexcept {
    return at(step) % at(slots(lag_));
  }
  [[nodiscard]] std::size_t inbox_words() const noexcept {
    return at(layout_->mask_words() + seal_words * layout_->shards());
  }
  //! Where the mask of `step` arrives. A single compact slot extends into the room for its seals.
  [[nodiscard]] SCAPE_NOINLINE std::span<mask_word> inbox(std::int64_t step) const noexcept {
    if (!inbox_.empty()) return inbox_.subspan(slot(step) * inbox_words(), inbox_words());
    return slots(lag_) == 1 ? storage_.first(inbox_words()) : global(step);
  }
  [[nodiscard]] bool has_room_for_seals(std::int64_t words) const noexcept {
    return words > 0 && (words + seal_words) * layout_->shards() <= std::ssize(inbox(0));
  }
  //! For seals that do not lie within the blocks.
  [[nodiscard]] std::span<detail::seal> seals(std::int64_t step) const noexcept {
    auto const count = at(seal_words > 0 ? layout_->shards() : 0);
    auto* const first = reinterpret_cast<detail::seal*>(storage_.data() + masks().size());
    return {first + slot(step) * count, count};
  }
  [[nodiscard]] bool is_sealed(flight const& sent) const noexcept {
    return seal_words > 0 && sent.words > 0 && layout_->shards() > 1;
  }
  SCAPE_NOINLINE static void copy_words(detail::caller who, context_type const& ctx,
                                        std::span<mask_word const> from, std::span<mask_word> to) {
    if (from.data() == to.data()) return;
    runtime::enqueue_copy(who, ctx, to.data(), from.data(), from.size_bytes());
  }

  SCAPE_NOINLINE void expect_apart(detail::caller who, std::span<std::byte> scratch) const {
    using detail::named_buffer;
    detail::scratch_lease::expect_free(who, scratch);
    detail::expect_disjoint(
        who, {named_buffer("the scratch memory", scratch), named_buffer("the storage", storage_)});
  }
  detail::caller expect_free(context_type const& ctx, C const& comm, std::int64_t step) const {
    detail::caller const who{"lagged_mask_allgather", comm.rank(), comm.size()};
    detail::expect_equal(who, "the communicator's size", comm.size(), layout_->shards(),
                         "a layout has one shard per rank");
    detail::expect_equal(who, "the communicator's rank", comm.rank(), rank_);
    detail::expect(!in_flight_[slot(step)].handle, who,
                   "the slot's last mask is still in flight; wait for it first");
    expect_apart(who, ctx.scratch);
    return who;
  }
  //! This rank's mask with a bit per block, in `scratch`. Needs plan_codes().
  std::span<mask_word> contract(detail::caller who, context_type const& ctx,
                                detail::masked_shards& own, arena& scratch) const {
    auto const bits = scratch.take<mask_word>(blocks_.words_per_shard());
    runtime::for_each_index(
        who, ctx, std::ssize(bits),
        detail::contract_to_blocks{own.mask, own.length(0), layout_->block_length(), bits.data()});
    if (checked_) {  // a mask with parts of blocks has too few whole ones
      who.operation = "lagged_mask_allgather, counting whole blocks";
      detail::masked_shards whole{&blocks_,    rank_,   std::span(&codes_[at(rank_)].bits, 1),
                                  bits.data(), nullptr, own.skip};
      mask_index::check(who, ctx, whole, scratch);
      own.skip = whole.skip;
    }
    return bits;
  }
  //! Fills codes_ and returns the words that each rank sends: an even number where there is room,
  //! because NCCL copies blocks byte by byte unless they are aligned to 16 bytes.
  SCAPE_NOINLINE std::int64_t plan_codes(std::span<std::int64_t const> bits, bool in_blocks) {
    auto const unit = in_blocks ? layout_->block_length() : 1;
    std::int64_t longest = 0;
    for (int p = 0; p < layout_->shards(); ++p) {
      codes_[at(p)] = {detail::block_count(layout_->shard_size(p), unit),
                       detail::block_count(bits[at(p)], unit)};
      longest = std::max(longest, codes_[at(p)].words());
    }
    return std::min(longest + longest % 2, layout_->words_per_shard());
  }
  //! Gathers `words` words of every rank in place; equal counts are fastest.
  void gather(detail::caller who, context_type const& ctx, C& comm, std::int64_t step,
              std::int64_t words, std::int64_t stride) {
    std::ranges::fill(counts_, stride * std::int64_t{sizeof(mask_word)});
    auto const all = inbox(step).first(at(stride * layout_->shards()));
    auto const apart = words > 0 && stride == words ? seals(step) : std::span<detail::seal>();
    auto& sent = in_flight_[slot(step)];
    sent.handle = std::move(detail::sealed_collective(who, ctx, comm)
                                .all_gather(std::as_writable_bytes(all), counts_, &beside_, apart));
    sent.words = last_words_ = words;
    sent.stride = stride;
    sent.arrived = false;
  }

  layout const* layout_;
  layout blocks_{0, 1};  // one element per block, if masks are blocks
  int rank_;
  int lag_;
  std::span<mask_word> storage_;
  std::span<mask_word> inbox_;  // its last part; empty if it is compact
  bool checked_ = true;
  std::vector<detail::mask_code> codes_;
  std::vector<flight> in_flight_;
  typename runtime::beside beside_;
  std::vector<std::int64_t> counts_;
  std::int64_t last_words_ = 0;
};

}  // namespace scape
