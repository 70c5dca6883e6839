// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The engine of the collectives that take a wire format, written once for host and CUDA. It has
//! two phases: an all-to-all-v that sums on the owners, and an all-gather. An all-reduce runs both.

#include <algorithm>
#include <atomic>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <optional>
#include <span>
#include <string>
#include <utility>

#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/collective/collective_checks.hpp>
#include <scape/detail/collective/trailer.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/host/pack.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/detail/host/unpack.hpp>
#include <scape/detail/message/replica.hpp>

namespace scape::detail {

//! Sources of pack().
template <class T>
struct from_dense {
  T const* dense;
  SCAPE_HOST_DEVICE float operator()(std::int64_t element, std::int64_t) const noexcept {
    return static_cast<float>(dense[element]);
  }
};
struct from_packed {
  float const* values;
  SCAPE_HOST_DEVICE float operator()(std::int64_t, std::int64_t packed) const noexcept {
    return values[packed];
  }
};

enum class collective : std::uint8_t { reduce_scatter, all_gather, all_reduce };

//! Scratch bytes of a transfer on any rank.
template <class Context>
[[nodiscard]] std::size_t transfer_bytes(caller who, collective kind, layout const& layout,
                                         std::span<std::int64_t const> counts, wire format) {
  std::int64_t all = 0, longest = 0;
  for_each_message({&layout, 0, counts, nullptr}, {expect_wire(who, format), nullptr},
                   [&](shard_message const& m) {
                     all += m.shape.bytes() + trailer_bytes;
                     longest = std::max(longest, m.shape.bytes() + trailer_bytes);
                   });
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
class transfer {
 public:
  using context_type = typename C::context_type;

  //! Checks the scratch memory and the mask. Ranks must agree on `variant` too.
  transfer(collective_call<C> const& call, collective kind, wire format, int variant = 0)
      : who_(call.who),
        started_on_(call.ctx),
        comm_(call.comm),
        shards_(call.shards),
        format_(format),
        scratch_(call.ctx.scratch, who_),
        lease_(who_, enough_scratch(call, kind, format)) {
    auto const& layout = *shards_.layout;
    static std::atomic<std::uint32_t> tickets = 0;
    own_.ticket = ++tickets;
    own_.outcome = scratch_.take<verdict>(1).data();
    own_.arguments = hash_word(
        static_cast<std::uint64_t>(format) << 8 | static_cast<std::uint64_t>(kind), variant);
    for (auto const begin : layout.boundaries()) own_.arguments = hash_word(own_.arguments, begin);
    if (layout.trained_words() > 0) {
      auto const trained = scratch_.take<mask_word>(layout.trained_words());
      index::mark_trained(who_, call.ctx, shards_, trained);
      shards_.trained = trained.data();
    }
    index::check(who_, call.ctx, shards_, scratch_, own_.outcome);
    index::build(who_, call.ctx, shards_, scratch_);
  }

  //! Packs every shard and starts the all-to-all.
  template <class T>
  void start_exchange(context_type const& ctx, from_dense<T> const& source) {
    exchange(ctx, [&] { pack(who_, ctx, shards_, sent_, source); });
  }
  template <class T>
  void start_exchange(context_type const& ctx, error_feedback<T> const& source) {
    residual_ = source.residual;
    exchange(ctx, [&] { pack_with_feedback(who_, ctx, shards_, sent_, source); });
  }
  //! Waits for it and writes the sums of this rank's shard.
  void finish_exchange(context_type const& ctx, float* sums) {
    if (handle_) handle_->wait(ctx);
    for_each_trailer(who_, ctx, shards_, sent_, verify_exchange{own_, received_});
    index::report(own_.outcome);
    reduce_messages(who_, ctx, unless_failed().only(who_.rank), format_, received_, sums);
  }

  //! Packs this rank's shard, for which `source` takes its indices, and starts the all-gather.
  template <class Source>
  void start_gather(context_type const& ctx, Source const& source) {
    auto& counts = byte_counts::zeroed(who_.size).recv;
    count_bytes(counts);
    auto const stride = runtime<context_type>::pads_all_gather ? pad_blocks(counts) : 0;
    auto const all = scratch_.take<std::byte>(block_begin(counts, who_.size));
    auto const own = all.subspan(at(block_begin(counts, who_.rank)), at(counts[at(who_.rank)]));
    gathered_ = {.format = format_, .data = all.data(), .trailer = trailer_bytes, .stride = stride};
    pack(who_, ctx, unless_failed().only(who_.rank), {format_, own.data()}, source);
    for_each_trailer(who_, ctx, shards_, gathered_, sign_gather{own_, who_.rank});
    handle_ = comm_->all_gather(with_scratch(ctx, scratch_), std::span<std::byte const>(own), all,
                                counts);
  }
  //! Waits for it and hands the values of all shards to `sink`.
  template <class Sink>
  void finish_gather(context_type const& ctx, Sink const& sink) {
    if (handle_) handle_->wait(ctx);
    for_each_trailer(who_, ctx, shards_, gathered_, verify_gather{own_, received_});
    index::report(own_.outcome);
    unpack(who_, ctx, unless_failed(), gathered_, sink);
  }

  //! Runs the finishing steps once. If they fail, what was sent goes back into the residual.
  template <class Steps>
  void complete(context_type const& ctx, Steps const& steps) {
    if (!lease_.held()) return;
    runtime<context_type>::expect_usable(who_, ctx, *comm_);
    guarded(steps);
    give_back(ctx, &own_.outcome->nothing_to_return);
    end();
  }
  //! Ends a transfer that is not complete, and puts what was sent back into the residual.
  void cancel() noexcept try {
    if (!lease_.held()) return;
    end();
    give_back(started_on_, &own_.outcome->refused);  // no other stream is ordered after pack
  } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): the device is lost
  }
  [[nodiscard]] bool ready(context_type const& ctx) {
    bool result = true;
    if (lease_.held()) guarded([&] { result = !handle_ || handle_->ready(ctx); });
    return result;
  }

  [[nodiscard]] float* residual() const noexcept { return residual_; }
  //! This rank's part of the packed values of all shards.
  [[nodiscard]] index_range own_values() const noexcept {
    auto const begin = shards_.packed_begin(who_.rank);
    return {begin, begin + shards_.count(who_.rank)};
  }
  [[nodiscard]] float* take_sums() { return scratch_.take<float>(shards_.count(who_.rank)).data(); }

 private:
  using index = mask_index<context_type>;

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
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
    return shards_.unless(&own_.outcome->failed);
  }

  //! Writes the length of each shard's message.
  void count_bytes(std::span<std::int64_t> counts) const {
    for_each_message(shards_, {format_, nullptr}, [&](shard_message const& m) {
      counts[at(m.shard)] = m.shape.bytes() + trailer_bytes;
    });
  }

  //! The message to this rank itself comes last and is summed where it lies.
  template <class Pack>
  void exchange(context_type const& ctx, Pack const& pack_all) {
    auto& counts = byte_counts::zeroed(who_.size);
    count_bytes(counts.send);
    auto const all = scratch_.take<std::byte>(block_begin(counts.send, who_.size));
    auto const stride = std::exchange(counts.send[at(who_.rank)], 0);
    std::ranges::fill(counts.recv, stride);
    counts.recv[at(who_.rank)] = 0;
    auto const others = all.first(all.size() - at(stride));
    auto const inbox = scratch_.take<std::byte>((who_.size - 1) * stride);
    sent_ = {format_, all.data(), trailer_bytes, who_.rank, all.data() + others.size()};
    received_ = {sent_.apart, inbox.data(), who_.rank, who_.size, stride};
    pack_all();
    guarded([&] {
      for_each_trailer(who_, ctx, shards_, sent_,
                       sign_exchange{own_, who_.rank, inbox.data(), stride});
      handle_ =
          comm_->exchange(with_scratch(ctx, scratch_), others, counts.send, inbox, counts.recv);
    });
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
    if (residual_ == nullptr) return;
    unpack(who_, ctx, shards_.unless(unless), sent_, apply_to<float>{residual_, false});
  }
  void end() noexcept {
    handle_.reset();
    lease_.release();
  }

  caller who_;
  context_type started_on_;
  C* comm_;
  masked_shards shards_;
  wire format_;
  arena scratch_;
  scratch_lease lease_;  // held until the transfer is complete
  signature own_ = {};
  message_set sent_ = no_messages, gathered_ = no_messages;
  received_messages received_ = {};
  float* residual_ = nullptr;
  std::optional<typename C::handle_type> handle_;
};

}  // namespace scape::detail
