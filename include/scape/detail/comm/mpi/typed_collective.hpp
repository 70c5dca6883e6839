// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A typed collective as one or two rounds of byte messages between all pairs of ranks.
//!
//! In a reduction every rank receives its block from all peers and combines them in rank order. A
//! long all_reduce or broadcast is cut into one block per rank, and a second round all-gathers the
//! blocks. A short one sends the whole vector in one round.

#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/mpi/operation.hpp>
#include <scape/detail/comm/ordered_fold.hpp>
#include <scape/detail/comm/typed_call.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! to[i] = from[0][i] op from[1][i] ... for the elements i of [begin, end).
template <class T, class Op>
void fold_blocks(std::span<std::byte const* const> from, std::byte* to, std::int64_t begin,
                 std::int64_t end) noexcept {
  ordered_fold<T, Op>(
      from.size(), [&](std::size_t r) { return from[r]; }, begin, end,
      [&](std::int64_t i, auto const* block, std::int64_t n) {
        store_elements<T>(to, i, block, n);
      });
}
using fold_function = void (*)(std::span<std::byte const* const>, std::byte*, std::int64_t,
                               std::int64_t) noexcept;

//! Runs one dense MPI collective at a time, and reuses its staging memory between collectives.
class mpi_typed_collective {
 public:
  mpi_typed_collective(mpi_wire const& wire, int rank, int size)
      : wire_(wire),
        rank_(rank),
        size_(size),
        blocks_(static_cast<std::size_t>(size)),
        sources_(blocks_.size()) {}

  //! The operation that awaits `follow_up`; null if this object is free.
  [[nodiscard]] mpi_operation* operation() const noexcept { return operation_; }

  //! Lays out the blocks and grows the staging memory. `fold` is null unless the call reduces.
  void prepare(typed_call const& call, fold_function fold) {
    // Calls up to this size, summed over all peers, take a single round.
    constexpr std::int64_t short_bytes = 65536;
    call_ = call;
    fold_ = fold;
    two_rounds_ = call.counts.empty() && call.bytes() > short_bytes / size_;
    std::int64_t next = 0;
    for (std::size_t r = 0; r < blocks_.size(); ++r) {
      if (!call.counts.empty()) {
        blocks_[r] = {next, next + call.counts[r]};
        next = blocks_[r].second;
      } else if (two_rounds_) {
        blocks_[r] = part_of(call.total, static_cast<int>(r), size_);
      } else {
        blocks_[r] = {0, call.total};
      }
    }
    if (fold == nullptr) return;
    auto const bytes = block(call.send, rank_).size() * (blocks_.size() - 1);
    if (staging_.bytes().size() < bytes) staging_ = host_buffer(bytes);
  }

  //! Posts the first round, and sets started.has_follow_up if that does not finish the collective.
  void start(mpi_operation& started) {
    if (fold_ != nullptr) {
      post(
          started, [&](int r) { return block(call_.send, r); }, [&](int r) { return staged(r); });
    } else if (call_.kind == call_kind::all_gather) {
      auto const own = block(call_.recv, rank_);
      copy_bytes(own.data(), call_.send, std::ssize(own));
      post_all_gather(started);
    } else {  // a broadcast, or a barrier, which has no root
      post(
          started, [&](int r) { return only_if(rank_ == call_.root, block(call_.recv, r)); },
          [&](int r) { return only_if(r == call_.root, block(call_.recv, rank_)); });
    }
    started.has_follow_up = fold_ != nullptr || two_rounds_;
    if (started.has_follow_up) operation_ = &started;
  }

  //! Call this once the first round is complete. It reduces the received blocks, posts the second
  //! round if there is one, and makes this object available for the next collective.
  void follow_up(host_context const& ctx) {
    if (fold_ != nullptr) reduce(ctx);
    if (two_rounds_) {
      operation_->begin_round(mpi_channel::second_round);
      post_all_gather(*operation_);
    }
    operation_->has_follow_up = false;
    operation_ = nullptr;
  }

 private:
  template <class Byte>
  [[nodiscard]] std::span<Byte> block(Byte* whole, int r) const noexcept {
    auto const [begin, end] = blocks_[static_cast<std::size_t>(r)];
    return {whole + begin * call_.element_size, whole + end * call_.element_size};
  }
  //! Where peer r's contribution to this rank's block arrives.
  [[nodiscard]] std::span<std::byte> staged(int r) const noexcept {
    auto const bytes = block(call_.send, rank_).size();
    return staging_.bytes().subspan(bytes * static_cast<std::size_t>(r < rank_ ? r : r - 1), bytes);
  }
  static std::span<std::byte> only_if(bool wanted, std::span<std::byte> data) noexcept {
    return data.first(wanted ? data.size() : 0);
  }

  void reduce(host_context const& ctx) {
    auto const own = block(call_.send, rank_);
    for (int r = 0; r < size_; ++r) {
      sources_[static_cast<std::size_t>(r)] = r == rank_ ? own.data() : staged(r).data();
    }
    auto* const to = two_rounds_ ? block(call_.recv, rank_).data() : call_.recv;
    auto const n = std::ssize(own) / call_.element_size;
    ctx.parallel(n, [&](int part, int parts) {
      auto const [begin, end] = part_of(n, part, parts);
      fold_(sources_, to, begin, end);
    });
  }

  //! All-gathers the blocks of recv in place. The root of a broadcast has them already.
  void post_all_gather(mpi_operation& round) const {
    post(
        round, [&](int r) { return only_if(r != call_.root, block(call_.recv, rank_)); },
        [&](int r) { return only_if(rank_ != call_.root, block(call_.recv, r)); });
  }

  //! Sends out(r) to every peer r and receives in(r) from it.
  template <class Out, class In>
  void post(mpi_operation& round, Out const& out, In const& in) const {
    for (int r = (rank_ + 1) % size_; r != rank_; r = (r + 1) % size_) round.post(wire_, in(r), r);
    for (int r = (rank_ + 1) % size_; r != rank_; r = (r + 1) % size_) {
      round.post(wire_, std::as_bytes(out(r)), r);
    }
  }

  mpi_wire wire_;
  int rank_;
  int size_;
  typed_call call_;
  fold_function fold_ = nullptr;
  bool two_rounds_ = false;
  mpi_operation* operation_ = nullptr;
  std::vector<std::pair<std::int64_t, std::int64_t>> blocks_;  // element range of each rank
  std::vector<std::byte const*> sources_;
  host_buffer staging_{0};
};

}  // namespace scape::detail
