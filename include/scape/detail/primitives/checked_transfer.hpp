// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Wraps `transfer` for the public collectives, which must validate their arguments and their
//! peers' calls. It checks the mask, reserves the scratch memory, and appends a trailer to each
//! message (see trailer.hpp). On failure it adds the sent values back to the error-feedback
//! residual.

#include <algorithm>
#include <atomic>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <span>
#include <string>

#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/primitives/collective_checks.hpp>
#include <scape/detail/primitives/transfer.hpp>
#include <scape/span.hpp>

namespace scape::detail {

//! An input for pack() that reads selected values which are already stored contiguously.
struct from_packed {
  float const* values;
  SCAPE_HOST_DEVICE float operator()(std::int64_t, std::int64_t packed) const noexcept {
    return values[packed];
  }
};

enum class collective : std::uint8_t { reduce_scatter, all_gather, all_reduce };

//! Returns a scratch size, in bytes, that suffices for this collective on every rank.
template <class Context>
[[nodiscard]] std::size_t transfer_bytes(caller who, collective kind, layout const& layout,
                                         std::span<std::int64_t const> counts, wire format) {
  auto const tail = trailer_bytes + (uses_device_memory<Context> ? std::int64_t{sizeof(seal)} : 0);
  transfer_sizes const sizes({&layout, 0, counts, nullptr}, expect_wire(who, format), tail, 0,
                             /*pads=*/false);
  auto const all = sizes.total, longest = sizes.longest;
  workspace_size size;
  size.add<verdict>(1).add<mask_word>(layout.trained_words());
  size.add_bytes(mask_index<Context>::bytes(layout, layout.shards()));
  if (kind != collective::all_gather)
    size.add<std::byte>(all).add<std::byte>((layout.shards() - 1) * longest);
  if (kind != collective::reduce_scatter) {
    size.add<std::byte>(
        runtime<Context>::pads_all_gather ? padded_total(all, longest, layout.shards()) : all);
  }
  if (kind == collective::all_reduce) size.add<float>(std::ranges::max(counts));
  return size.bytes();
}

template <communicator C>
class checked_transfer {
 public:
  using context_type = typename C::context_type;

  //! Validates the scratch memory and the mask. `variant` encodes any further mode of the
  //! collective; like the other arguments, it must be equal on all ranks.
  checked_transfer(collective_call<C> const& call, collective kind, wire format, int variant = 0)
      : who_(call.who),
        started_on_(call.ctx),
        comm_(call.comm),
        format_(format),
        scratch_(call.ctx.scratch, who_),
        lease_(who_, enough_scratch(call, kind, format)),
        outcome_(scratch_.take<verdict>(1).data()),
        shards_(checked(call)),
        transfer_(who_, *comm_, shards_, format, seal_alarm{.sender = &outcome_->bad_seal},
                  signature_of(kind, variant)) {}

  //! Packs every shard and starts the all-to-all.
  template <class Source>
  void start_exchange(context_type const& ctx, Source const& source) {
    if constexpr (requires { source.residual; }) residual_ = source.residual;
    auto const buffers = transfer_buffers::for_exchange(scratch_, transfer_.sizes());
    guarded([&] { transfer_.start_exchange(with_scratch(ctx, scratch_), buffers, source); });
  }
  //! Waits for the all-to-all and writes the sums of this rank's shard.
  void finish_exchange(context_type const& ctx, float* sums) {
    auto const received = transfer_.finish_exchange(ctx);
    index::report(outcome_);
    reduce_messages(who_, ctx, unless_failed().only(who_.rank), format_, received, sums);
  }

  //! Packs this rank's shard and starts the all-gather. `source` is indexed relative to that shard.
  template <class Source>
  void start_gather(context_type const& ctx, Source const& source) {
    auto const blocks = scratch_.take<std::byte>(transfer_.sizes().gathered());
    pack(who_, ctx, unless_failed().only(who_.rank), {format_, transfer_.own_block(blocks).data()},
         source);
    transfer_.start_gather(with_scratch(ctx, scratch_), blocks);
  }
  //! Waits for the all-gather and passes the decoded values of all shards to `sink`.
  template <class Sink>
  void finish_gather(context_type const& ctx, Sink const& sink) {
    auto const gathered = transfer_.finish_gather(ctx);
    index::report(outcome_);
    unpack(who_, ctx, unless_failed(), gathered, sink);
  }

  //! Finishes the collective by running `steps`, unless it has already ended. On failure, the sent
  //! values are added back to the error-feedback residual.
  template <class Steps>
  void complete(context_type const& ctx, Steps const& steps) {
    if (!lease_.held()) return;
    runtime<context_type>::expect_usable(who_, ctx, *comm_);
    guarded(steps);
    give_back(ctx, &outcome_->nothing_to_return);
    end();
  }
  //! Abandons an unfinished transfer, and adds the sent values back to the error-feedback residual.
  void cancel() noexcept try {
    if (!lease_.held()) return;
    end();
    // Use the starting stream, because only that one is sure to run after pack().
    give_back(started_on_, &outcome_->refused);
  } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): the device is lost
  }
  [[nodiscard]] bool ready(context_type const& ctx) {
    bool result = true;
    if (lease_.held()) guarded([&] { result = transfer_.ready(ctx); });
    return result;
  }

  [[nodiscard]] float* residual() const noexcept { return residual_; }
  //! Returns the range that this rank's shard occupies among the selected values of all shards.
  [[nodiscard]] index_range own_values() const noexcept {
    auto const begin = shards_.packed_begin(who_.rank);
    return {begin, begin + shards_.count(who_.rank)};
  }
  [[nodiscard]] float* take_sums() { return scratch_.take<float>(shards_.count(who_.rank)).data(); }

 private:
  using index = mask_index<context_type>;

  static std::span<std::byte> enough_scratch(collective_call<C> const& call, collective kind,
                                             wire format) {
    auto const needed = transfer_bytes<context_type>(call.who, kind, *call.shards.layout,
                                                     call.shards.counts, format);
    expect(call.ctx.scratch.size() >= needed, call.who, [&] {
      return "the scratch memory has " + std::to_string(call.ctx.scratch.size()) + " bytes, " +
             std::to_string(needed) + " are needed; see " + std::string(call.who.operation) +
             (std::same_as<context_type, host_context> ? "_bytes" : "_bytes<cuda_context>");
    });
    return call.ctx.scratch;
  }
  [[nodiscard]] masked_shards unless_failed() const noexcept {
    return shards_.unless(&outcome_->failed);
  }

  [[nodiscard]] masked_shards checked(collective_call<C> const& call) {
    auto shards = call.shards;
    if (auto const words = shards.layout->trained_words(); words > 0) {
      auto const trained = scratch_.take<mask_word>(words);
      index::mark_trained(who_, call.ctx, shards, trained);
      shards.trained = trained.data();
    }
    index::check(who_, call.ctx, shards, scratch_, outcome_);
    index::build(who_, call.ctx, shards, scratch_);
    return shards;
  }
  [[nodiscard]] signature signature_of(collective kind, int variant) const noexcept {
    static std::atomic<std::uint32_t> tickets = 0;
    auto arguments = hash_word(
        static_cast<std::uint64_t>(format_) << 8 | static_cast<std::uint64_t>(kind), variant);
    for (auto const begin : shards_.layout->boundaries()) arguments = hash_word(arguments, begin);
    return {outcome_, arguments, ++tickets, trailer_bytes + seal_bytes<C>};
  }

  template <class Steps>
  void guarded(Steps const& steps) {
    try {
      steps();
    } catch (...) {
      cancel();
      throw;
    }
  }
  void give_back(context_type const& ctx, bool const* unless) const {
    auto const& sent = transfer_.sent();
    if (residual_ == nullptr || sent.own < 0) return;
    unpack(who_, ctx, shards_.unless(unless), sent, apply_to<float*>{residual_, /*whole=*/false});
  }
  void end() noexcept {
    transfer_.drop();
    lease_.release();
  }

  caller who_;
  context_type started_on_;
  C* comm_;
  wire format_;
  arena scratch_;
  scratch_lease lease_;  // held until the transfer is complete
  verdict* outcome_;
  masked_shards shards_;
  transfer<C, signature> transfer_;
  float* residual_ = nullptr;
};

}  // namespace scape::detail
