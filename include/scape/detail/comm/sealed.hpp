// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The collectives through which all of scape's messages travel. If the communicator has a
//! failure_flag(), each message carries a checksum, called a seal; base/seal.hpp explains why.
//! Other communicators need no checksums, because their waits throw before a corrupt message can be
//! used.
//!
//! A checksum mismatch sets the failure flag, so the host's next operation or synchronization
//! throws. Kernels that are already enqueued learn of the mismatch through a seal_alarm.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/seal.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/extensions.hpp>

namespace scape::detail {

template <class C>
concept seals_messages = requires(C& comm) {
  comm.failure_flag();
};

template <class C>
inline constexpr std::int64_t seal_bytes = seals_messages<C> ? std::int64_t{sizeof(seal)} : 0;

//! Returns the size of a message including its padding and checksum. An empty message has neither.
template <class C>
[[nodiscard]] constexpr std::int64_t sealed_size(std::int64_t bytes) noexcept {
  constexpr std::int64_t unit = sizeof(seal);
  return seals_messages<C> && bytes > 0 ? (bytes + unit - 1) / unit * unit + unit : bytes;
}

//! Returns the byte counts for a collective that sends `each` checksums per rank. The span is valid
//! until this thread calls the function again.
[[nodiscard]] inline std::span<std::int64_t const> seal_counts(int ranks, std::int64_t each = 1) {
  thread_local std::vector<std::int64_t> counts;
  counts.assign(static_cast<std::size_t>(ranks), each * std::int64_t{sizeof(seal)});
  return counts;
}

//! Runs one all-gather or all-to-all with checksums. Each non-empty block must reserve its last
//! seal_bytes<C> bytes for the checksum.
template <communicator C>
class sealed_collective {
 public:
  using context_type = typename C::context_type;
  using counts = std::span<std::int64_t const>;

  //! The checksums of outgoing messages will be computed on ctx.stream.
  sealed_collective(caller who, context_type const& ctx, C& comm, seal_alarm const& alarm = {})
      : who_(who), ctx_(ctx), comm_(&comm), rank_(comm.rank()), key_{.alarm = alarm} {}
  SCAPE_NOINLINE sealed_collective(sealed_collective&&) noexcept = default;
  SCAPE_NOINLINE sealed_collective& operator=(sealed_collective&&) noexcept = default;
  SCAPE_NOINLINE ~sealed_collective() = default;

  //! Starts an in-place all-gather, on the side stream `beside` unless that is null. If the blocks
  //! have no room for checksums, pass `apart` with one seal per rank; a second all-gather then
  //! sends the checksums.
  template <class Beside = std::nullptr_t>
  SCAPE_NOINLINE sealed_collective& all_gather(std::span<std::byte> all, counts bytes,
                                               Beside beside = nullptr,
                                               std::span<seal> apart = {}) {
    auto const own = all.subspan(at(block_begin(bytes, rank_)), at(bytes[at(rank_)]));
    apart_ = apart;
    prepare(all, bytes, [&](auto const& add) {
      if (!own.empty()) add(message_of(own, rank_));
    });
    auto const work = context_of(beside);
    started(comm_->all_gather(work, std::as_bytes(own), all, bytes));
    if constexpr (seals_messages<C>) {
      if (key_.failure == nullptr || apart.empty()) return *this;
      hints<C>::continue_operation(*comm_);
      seals_ = comm_->all_gather(work, std::as_bytes(apart.subspan(at(rank_), 1)),
                                 std::as_writable_bytes(apart), seal_counts(comm_->size()));
    }
    return *this;
  }
  //! Starts an all-to-all-v. The counts for this rank itself must be 0.
  template <class Beside = std::nullptr_t>
  SCAPE_NOINLINE sealed_collective& exchange(std::span<std::byte> send, counts sent,
                                             std::span<std::byte> recv, counts received,
                                             Beside beside = nullptr) {
    prepare(recv, received, [&](auto const& add) {
      for (auto rest = send; auto const count : sent) {
        if (count > 0) add(message_of(rest.first(at(count)), rank_));
        rest = rest.subspan(at(count));
      }
    });
    has_own_block_ = false;
    started(comm_->exchange(context_of(beside), std::as_bytes(send), sent, recv, received));
    return *this;
  }

  //! Waits for the collective and enqueues the verification of its checksums. Call it only once.
  //! `received` has the bytes from each sender, and may be omitted if blocks of equal size came
  //! from consecutive peers.
  void wait(context_type const& ctx, [[maybe_unused]] counts received = {}) {
    if (handle_) handle_->wait(ctx);
    if constexpr (seals_messages<C>) {
      if (seals_) seals_->wait(ctx);
      if (key_.failure == nullptr) return;
      check_seals(who_, ctx, key_, [&](auto const& add) {
        auto rest = inbox_;
        for (int peer = first_sender_; !rest.empty(); ++peer) {
          bool const is_own = peer == rank_;
          if (is_own && !has_own_block_) continue;
          auto const block = rest.first(at(received.empty() ? block_ : received[at(peer)]));
          if (!is_own && !block.empty()) add(message_of(block, peer));
          rest = rest.subspan(block.size());
        }
      });
    }
  }
  //! Returns whether wait() would return immediately.
  [[nodiscard]] bool ready(context_type const& ctx) { return !handle_ || handle_->ready(ctx); }

 private:
  [[nodiscard]] context_type context_of(std::nullptr_t) const { return ctx_; }
  [[nodiscard]] context_type context_of(auto const* beside) const {
    return beside == nullptr ? ctx_ : beside->after(who_, ctx_);
  }
  [[nodiscard]] sealed_message message_of(std::span<std::byte> block, int sender) const noexcept {
    if (apart_.empty()) return sealed_message::in_block(block, sender);
    return {block.data(), std::ssize(block), &apart_[at(sender)], sender};
  }
  template <class Each>
  void prepare([[maybe_unused]] std::span<std::byte> inbox, [[maybe_unused]] counts received,
               [[maybe_unused]] Each const& outgoing) {
    if constexpr (seals_messages<C>) {
      if (comm_->size() == 1) return;
      auto const first = std::ranges::find_if(received, [](auto count) { return count > 0; });
      inbox_ = inbox;
      first_sender_ = static_cast<int>(first - received.begin());
      block_ = first == received.end() ? 0 : *first;
      key_ = write_seals(who_, ctx_, comm_->failure_flag(), key_.alarm, outgoing);
    }
  }
  SCAPE_NOINLINE void started(typename C::handle_type&& handle) {
    handle_ = std::move(handle);
    if constexpr (seals_messages<C>) count_sealed(ctx_, key_);
  }

  caller who_;
  context_type ctx_;
  C* comm_;  // used only to start the collective, because the communicator may be moved afterwards
  int rank_;
  seal_key key_;
  std::span<std::byte> inbox_;
  std::span<seal> apart_;
  std::int64_t block_ = 0;
  int first_sender_ = 0;
  bool has_own_block_ = true;
  std::optional<typename C::handle_type> handle_, seals_;
};

//! Calls move(), which must run and complete an all-to-all whose blocks have no room for checksums.
//! The checksums are then sent in a second all-to-all and verified. `memory` must hold two seals
//! per rank. sent(peer) and received(peer) return the blocks to checksum.
template <communicator C, class Sent, class Received, class Move>
void exchange_with_seals([[maybe_unused]] caller who,
                         [[maybe_unused]] typename C::context_type const& ctx,
                         [[maybe_unused]] C& comm, [[maybe_unused]] seal_alarm const& alarm,
                         [[maybe_unused]] std::span<seal> memory, [[maybe_unused]] Sent const& sent,
                         [[maybe_unused]] Received const& received, Move const& move) {
  move();
  if constexpr (seals_messages<C>) {
    if (comm.size() == 1) return;
    auto const out = memory.first(memory.size() / 2), in = memory.last(out.size());
    auto const each = [&](auto const& block_of, seal* seals, bool sends, auto const& add) {
      for (int peer = 0; peer < comm.size(); ++peer) {
        if (peer == comm.rank()) continue;
        std::span<std::byte const> const block = block_of(peer);
        add(sealed_message{block.data(), std::ssize(block), seals + peer,
                           sends ? comm.rank() : peer});
      }
    };
    auto const key = write_seals(who, ctx, comm.failure_flag(), alarm, [&](auto const& add) {
      each(sent, out.data(), /*sends=*/true, add);
    });
    auto const counts = seal_counts(comm.size());
    hints<C>::continue_operation(comm);
    comm.exchange(ctx, std::as_bytes(out), counts, std::as_writable_bytes(in), counts).wait(ctx);
    count_sealed(ctx, key);
    check_seals(who, ctx, key,
                [&](auto const& add) { each(received, in.data(), /*sends=*/false, add); });
  }
}

//! Calls move(), which must bring block i from rank i % size to all ranks, and complete. Each rank
//! has equally many blocks. Their checksums are then all-gathered and verified. `memory` must hold
//! one seal per block.
template <communicator C, class Move>
void gather_with_seals([[maybe_unused]] caller who,
                       [[maybe_unused]] typename C::context_type const& ctx,
                       [[maybe_unused]] C& comm, [[maybe_unused]] seal_alarm const& alarm,
                       [[maybe_unused]] std::span<seal> memory, [[maybe_unused]] recv_blocks blocks,
                       Move const& move) {
  move();
  if constexpr (seals_messages<C>) {
    auto const ranks = at(comm.size()), per_rank = blocks.size() / ranks;
    auto const each = [&](bool own, auto const& add) {
      for (std::size_t i = 0; i < blocks.size(); ++i) {
        int const sender = static_cast<int>(i % ranks);
        if (blocks[i].empty() || (sender == comm.rank()) != own) continue;
        add(sealed_message{blocks[i].data(), std::ssize(blocks[i]),
                           &memory[at(sender) * per_rank + i / ranks], sender});
      }
    };
    auto const key = write_seals(who, ctx, comm.failure_flag(), alarm,
                                 [&](auto const& add) { each(/*own=*/true, add); });
    hints<C>::continue_operation(comm);
    comm.all_gather(ctx, std::as_bytes(memory.subspan(at(comm.rank()) * per_rank, per_rank)),
                    std::as_writable_bytes(memory.first(blocks.size())),
                    seal_counts(comm.size(), std::ssize(blocks) / comm.size()))
        .wait(ctx);
    count_sealed(ctx, key);
    check_seals(who, ctx, key, [&](auto const& add) { each(/*own=*/false, add); });
  }
}

}  // namespace scape::detail
