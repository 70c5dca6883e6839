// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The engine of the sparse collectives and of the optimizer's step, written once for host and
//! CUDA. It has two phases: an all-to-all-v that brings every owner the ranks' messages for its
//! shard, and an all-gather of one message per owner. Messages arrive encoded, so that the caller
//! can fuse their decoding with its next pass.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/pack.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/host/unpack.hpp>
#include <scape/detail/primitives/chunked_exchange.hpp>
#include <scape/detail/primitives/trailer.hpp>
#include <scape/detail/primitives/transfer_buffers.hpp>

namespace scape::detail {

//! An input for pack() that reads a dense vector, without error feedback.
template <class T>
struct from_dense {
  T const* dense;
  SCAPE_HOST_DEVICE float operator()(std::int64_t element, std::int64_t) const noexcept {
    return static_cast<float>(dense[element]);
  }
};

//! An input for start_exchange() that packs the error-feedback residual without modifying it. Each
//! shard is first copied to `room`, which must be large enough for one shard.
struct residual_preview {
  residual_pointer residual;
  std::byte* room;
};

//! How packing and the all-to-all overlap: see chunked_exchange.hpp.
template <class Context>
struct exchange_overlap {
  int rounds = 1;
  //! The side stream on which rounds run concurrently with packing; required if rounds > 1.
  typename runtime<Context>::beside const* beside = nullptr;
  bool all_beside = false;  //!< whether the last round also runs on the side stream
};

//! A tag that selects messages without trailers, for ranks that are known to use the same mask.
struct no_signature {};

//! Runs the all-to-all and the all-gather of one sparse collective. It validates no argument;
//! checked_transfer does that. The communicator may overwrite the scratch memory of every context
//! passed in, so the message buffers must lie outside that memory.
//!
//! @tparam Signature  `signature` appends a trailer to each message, and allows one round only
template <communicator C, class Signature = no_signature>
class transfer {
 public:
  using context_type = typename C::context_type;
  using side_stream = typename runtime<context_type>::beside;

  //! `shards` must cover the whole layout, and must have been indexed by mask_index::build().
  transfer(caller who, C& comm, masked_shards const& shards, wire format, seal_alarm const& alarm,
           Signature const& own = {})
      : who_(who),
        comm_(&comm),
        shards_(shards),
        format_(format),
        alarm_(alarm),
        signature_(own),
        sizes_(shards, format, trailer, who.rank, runtime<context_type>::pads_all_gather) {}

  [[nodiscard]] transfer_sizes const& sizes() const noexcept { return sizes_; }

  //! Packs every shard of `source` and starts the all-to-all. `source` is a from_dense, an
  //! error_feedback, a residual_pointer or a residual_preview. The message for this rank's own
  //! shard stays local.
  template <class Source>
  SCAPE_NOINLINE void start_exchange(context_type const& ctx, transfer_buffers const& buffers,
                                     Source const& source,
                                     exchange_overlap<context_type> overlap = {}) {
    received_ = {buffers.own.data(), buffers.received.data(), who_.rank, who_.size, sizes_.own};
    for (int c = 0; c < overlap.rounds; ++c) {
      bool const last = c + 1 == overlap.rounds;
      auto const round = round_of(who_.rank, who_.size, c, overlap.rounds);
      auto const to = round.to;
      auto& counts = exchange_counts();
      auto const send = keep_only(to, buffers.others, counts.send);
      auto const recv = keep_only(round.from, buffers.received, counts.recv);
      message_set const messages{format_, send.data(), trailer, last ? who_.rank - to.first : -1,
                                 buffers.own.data()};
      pack_shards(ctx, shards_.only(to.first, to.last - to.first), messages, source);
      if (last) sent_ = {format_, buffers.others.data(), trailer, who_.rank, buffers.own.data()};
      // Wait only for the round before last, so that the latencies of two rounds overlap.
      wait_for(earlier_, ctx);
      if (handle_) earlier_.emplace(std::move(*handle_));  // not swap(), which GCC 12 warns of
      handle_.reset();
      if constexpr (is_signed) {
        for_each_trailer(who_, ctx, shards_, messages,
                         sign_exchange{signature_, who_.rank, recv.data(), sizes_.own});
      } else if (round.local) {
        break;
      }
      bool const beside = overlap.all_beside || !last;
      handle_ = std::move(next(ctx).exchange(send, counts.send, recv, counts.recv,
                                             beside ? overlap.beside : nullptr));
    }
  }
  //! Follows a start_exchange() with error_feedback::only_messages, which left the residual
  //! unchanged. Waits for the all-to-all, and packs the same input again from a `source` without
  //! that flag, which updates the residual.
  template <class Source>
  void pack_again(context_type const& ctx, Source const& source) {
    wait(ctx);
    pack_shards(ctx, shards_, sent_, source);
  }
  //! Replaces start_exchange() when several transfers share one all-to-all. Each transfer packs its
  //! messages `stride` bytes apart. The transfer that will be waited for first then calls
  //! start_joint_exchange().
  void pack_strided(context_type const& ctx, transfer_buffers const& buffers, std::int64_t stride,
                    residual_pointer source) {
    received_ = {buffers.own.data(), buffers.received.data(), who_.rank, who_.size, stride};
    // An empty buffer may be null, and a null message_set::apart would give this rank's message a
    // slot among those for the peers. So substitute a non-null address.
    auto* const own = buffers.own.empty() ? buffers.others.data() : buffers.own.data();
    sent_ = {format_, buffers.others.data(), 0, who_.rank, own, /*omit_own=*/false, stride};
    pack_shards(ctx, shards_, sent_, source);
  }
  void start_joint_exchange(context_type const& ctx, std::span<std::byte> send,
                            std::span<std::byte> recv, std::int64_t stride,
                            side_stream const* beside) {
    if (who_.size == 1) return;
    auto& counts = byte_counts::zeroed(who_.size).recv;
    std::ranges::fill(counts, stride);
    counts[at(who_.rank)] = 0;
    handle_ = std::move(next(ctx).exchange(send, counts, recv, counts, beside));
  }
  //! Waits for the all-to-all. Returns all ranks' messages for this rank's shard.
  received_messages finish_exchange(context_type const& ctx) {
    wait(ctx);
    if constexpr (is_signed) {
      for_each_trailer(who_, ctx, shards_, sent_, verify_exchange{signature_, received_});
    }
    return received_;
  }
  //! Returns the messages that start_exchange() packed, or no_messages if it has not packed them
  //! all.
  [[nodiscard]] message_set const& sent() const noexcept { return sent_; }

  //! These two functions return the per-rank byte counts of the all-to-all and of the all-gather.
  //! They share a thread-local buffer, so a result is valid only until the next call of either.
  [[nodiscard]] SCAPE_NOINLINE byte_counts& exchange_counts() const {
    auto& counts = byte_counts::zeroed(who_.size);
    count_bytes(counts.send);
    std::ranges::fill(counts.recv, sizes_.own);
    counts.send[at(who_.rank)] = counts.recv[at(who_.rank)] = 0;
    return counts;
  }
  [[nodiscard]] SCAPE_NOINLINE std::span<std::int64_t const> gather_counts() const {
    auto& counts = byte_counts::zeroed(who_.size).recv;
    std::ranges::fill(counts, sizes_.stride);
    if (sizes_.stride == 0) count_bytes(counts);
    return counts;
  }

  //! Where this rank's message has to be in `blocks` before start_gather().
  [[nodiscard]] SCAPE_NOINLINE std::span<std::byte> own_block(std::span<std::byte> blocks) const {
    auto const counts = gather_counts();
    return blocks.subspan(at(block_begin(counts, who_.rank)), at(counts[at(who_.rank)]));
  }
  //! Starts the all-gather in place in `blocks`, which must have sizes().gathered() bytes.
  void start_gather(context_type const& ctx, std::span<std::byte> blocks,
                    side_stream const* beside = nullptr) {
    gathered_ = {format_, blocks.data(),      trailer,      who_.rank,
                 nullptr, /*omit_own=*/false, sizes_.stride};
    if constexpr (is_signed) {
      for_each_trailer(who_, ctx, shards_, gathered_, sign_gather{signature_, who_.rank});
    }
    handle_ = std::move(next(ctx).all_gather(blocks, gather_counts(), beside));
  }
  //! Waits for the all-gather, and returns every shard owner's message, ready for unpack().
  message_set finish_gather(context_type const& ctx) {
    wait(ctx);
    if constexpr (is_signed) {
      for_each_trailer(who_, ctx, shards_, gathered_, verify_gather{signature_, received_});
    }
    return gathered_;
  }

  void wait(context_type const& ctx) {
    wait_for(earlier_, ctx);
    wait_for(handle_, ctx);
  }
  //! Whether wait() would return at once. The transfer must have one round.
  [[nodiscard]] bool ready(context_type const& ctx) { return !handle_ || handle_->ready(ctx); }
  //! Destroys the communicator's handle without a wait.
  void drop() noexcept { handle_.reset(); }

 private:
  static constexpr bool is_signed = !std::same_as<Signature, no_signature>;
  static constexpr std::int64_t trailer = (is_signed ? trailer_bytes : 0) + seal_bytes<C>;

  [[nodiscard]] sealed_collective<C> next(context_type const& ctx) const {
    return {who_, ctx, *comm_, alarm_};
  }
  SCAPE_NOINLINE void wait_for(std::optional<sealed_collective<C>>& handle,
                               context_type const& ctx) const {
    if (!handle) return;
    bool const is_gather = seals_messages<C> && gathered_.data != nullptr;
    handle->wait(ctx, is_gather ? gather_counts() : std::span<std::int64_t const>());
    handle.reset();
  }

  template <class T>
  void pack_shards(context_type const& ctx, masked_shards const& some, message_set const& messages,
                   from_dense<T> const& source) const {
    pack(who_, ctx, some, messages, from_dense<T>{source.dense + shards_.begin(some.first)});
  }
  template <class Gradient, class Visitor>
  void pack_shards(context_type const& ctx, masked_shards const& some, message_set const& messages,
                   error_feedback<Gradient, Visitor> source) const {
    source.gradient = source.gradient + shards_.begin(some.first);
    source.residual += shards_.begin(some.first);
    pack_with_feedback(who_, ctx, some, messages, source);
  }
  void pack_shards(context_type const& ctx, masked_shards const& some, message_set const& messages,
                   residual_pointer source) const {
    (source + shards_.begin(some.first)).visit([&](auto* residual) {
      pack_residual(who_, ctx, some, messages, residual);
    });
  }
  void pack_shards(context_type const& ctx, masked_shards const& some, message_set const& messages,
                   residual_preview const& source) const {
    residual_pointer const copy{source.room, source.residual.is_float};
    for_each_message(some, messages, [&](shard_message const& m) {
      auto const shard = some.only(m.shard);
      runtime<context_type>::enqueue_copy(who_, ctx, copy.data,
                                          (source.residual + shards_.begin(shard.first)).data,
                                          copy.bytes(shard.length(0)));
      copy.visit([&](auto* values) {
        pack_residual(who_, ctx, shard, message_set{format_, m.data}, values);
      });
    });
  }

  SCAPE_NOINLINE void count_bytes(std::span<std::int64_t> counts) const {
    for (int s = 0; s < who_.size; ++s) {
      counts[at(s)] = message_shape(format_, shards_.length(s), shards_.count(s)).bytes() + trailer;
    }
  }
  //! Returns the blocks of `ranks` in `buffer`, and sets the counts of the other ranks to 0.
  static std::span<std::byte> keep_only(rank_range ranks, std::span<std::byte> buffer,
                                        std::span<std::int64_t> counts) {
    auto const blocks = buffer.first(at(block_begin(counts, ranks.last)))
                            .subspan(at(block_begin(counts, ranks.first)));
    std::ranges::fill(counts.first(at(ranks.first)), 0);
    std::ranges::fill(counts.subspan(at(ranks.last)), 0);
    return blocks;
  }

  caller who_;
  C* comm_;
  masked_shards shards_;
  wire format_;
  seal_alarm alarm_;
  Signature signature_;
  transfer_sizes sizes_;
  message_set sent_ = no_messages;
  received_messages received_ = {};
  message_set gathered_ = no_messages;
  std::optional<sealed_collective<C>> handle_, earlier_;
};

}  // namespace scape::detail
