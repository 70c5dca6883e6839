// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The dense collectives within a node, for host and CUDA. They allocate nothing, and each is
//! complete, or ordered on the context's stream, when it returns.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/comm/scattered_exchange.hpp>
#include <scape/detail/geometry/node_parts.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/node_mean.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <communicator C>
class node_collectives {
 public:
  using context_type = typename C::context_type;

  //! For the small all-gathers, which run while the scratch memory holds a step's messages.
  [[nodiscard]] static std::size_t storage_bytes(node_parts const& parts) noexcept {
    return workspace_size()
        .add<part_norm>(parts.count)
        .template add<float>(parts.count * padded(parts.tail()))
        .bytes();
  }
  //! Of reduce_scatter(); `at_once` as there.
  [[nodiscard]] static std::size_t scratch_bytes(node_parts const& parts,
                                                 bool at_once = false) noexcept {
    auto const each = at_once ? 4 * padded(parts.longest()) : chunk_bytes(parts);
    return workspace_size().add<std::byte>((parts.count - 1) * each).bytes();
  }

  node_collectives(C& comm, std::int64_t n, arena& storage)
      : comm_(&comm),
        parts_{n, comm.size()},
        norms_(storage.take<part_norm>(parts_.count)),
        tails_(std::as_writable_bytes(storage.take<float>(parts_.count * padded(parts_.tail())))),
        send_(at(parts_.count)),
        recv_(send_),
        send_blocks_(send_.size()),
        recv_blocks_(send_.size()) {}

  template <class T>
  [[nodiscard]] std::span<T> own_part(std::span<T> whole) const noexcept {
    return slice(whole, parts_[comm_->rank()]);
  }

  //! The number of chunks in which reduce_scatter() moves a gradient of T.
  template <class T>
  [[nodiscard]] static std::int64_t chunks(node_parts const& parts) noexcept {
    auto const length = chunk_bytes(parts) / std::int64_t{sizeof(T)};
    return (parts.longest() + length - 1) / length;
  }

  //! Writes the node's mean of this rank's part, a chunk of every part at a time, or all of it
  //! `at_once`. Each chunk travels to and from all peers at once, straight from the gradient.
  template <class T>
  void reduce_scatter(caller who, context_type const& ctx, std::span<T const> gradient,
                      std::span<float> mean, bool at_once = false) {
    auto const length =
        at_once ? padded(parts_.longest()) : chunk_bytes(parts_) / std::int64_t{sizeof(T)};
    int const rank = comm_->rank();
    auto const inbox = arena(ctx.scratch, who).take<T>((parts_.count - 1) * length);
    for (std::int64_t first = 0; first < parts_.longest(); first += length) {
      auto const chunk_of = [&](int part) {
        auto const [begin, end] = parts_[part];
        return slice(gradient,
                     {std::min(begin + first, end), std::min(begin + first + length, end)});
      };
      auto const own = chunk_of(rank);
      for (int peer = 0; peer < parts_.count; ++peer) {
        if (peer == rank) continue;
        auto const slot = inbox.subspan(at((peer < rank ? peer : peer - 1) * length), own.size());
        send_blocks_[at(peer)] = std::as_bytes(chunk_of(peer));
        recv_blocks_[at(peer)] = std::as_writable_bytes(slot);
      }
      exchange_blocks(ctx);
      if (!own.empty()) average(who, ctx, own, inbox.data(), length, mean.data() + first);
    }
  }

  //! Fills in the other ranks' parts.
  template <class T>
  void all_gather(caller who, context_type const& ctx, std::span<T> whole) {
    auto const tail = std::as_writable_bytes(whole.last(at(parts_.tail())));
    gather_blocks(ctx, std::as_writable_bytes(whole).first(whole.size_bytes() - tail.size()));
    if (tail.empty()) return;
    auto* const last = tails_.last(tails_.size() / at(parts_.count)).data();
    bool const owner = comm_->rank() + 1 == parts_.count;
    if (owner) backend::enqueue_copy(who, ctx, last, tail.data(), tail.size());
    gather_blocks(ctx, tails_);
    if (!owner) backend::enqueue_copy(who, ctx, tail.data(), last, tail.size());
  }

  //! Hands the sum of the ranks' share.own() to share.take().
  template <class Share>
  void all_reduce(caller who, context_type const& ctx, Share const& share) {
    backend::run(who, ctx, write_part_norm<Share>{share, norms_.data() + comm_->rank()});
    gather_blocks(ctx, std::as_writable_bytes(norms_));
    backend::run(who, ctx, add_part_norms<Share>{share, norms_.data(), parts_.count});
  }

 private:
  using backend = runtime<context_type>;
  static constexpr bool on_stream = !std::same_as<context_type, host_context>;

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  static std::int64_t padded(std::int64_t count) noexcept { return (count + 63) / 64 * 64; }
  template <class T>
  static std::span<T> slice(std::span<T> whole, index_range range) noexcept {
    return whole.subspan(at(range.begin), at(range.size()));
  }

  //! From each peer. Together they take at most a byte per parameter, and on the host fit a cache.
  //! On a stream a 16-bit gradient has at most 12 chunks: with the step's 4 all-gathers, that is as
  //! many operations as nccl_communicator lets the host run ahead.
  static std::int64_t chunk_bytes(node_parts const& parts) noexcept {
    auto const wanted =
        on_stream ? std::max<std::int64_t>((1 << 30) / parts.count, parts.longest() / 6 + 1)
                  : (1 << 23) / parts.count;
    auto const bytes = std::max<std::int64_t>(std::min(parts.longest(), wanted), 1024);
    return padded((bytes + 3) / 4) * 4;  // holds a padded() number of floats
  }

  //! Sends send_blocks_ and receives recv_blocks_, with all peers at once.
  void exchange_blocks(context_type ctx) {
    ctx.scratch = {};
    if constexpr (has_scattered_exchange<C>) {
      if (parts_.count == 1) return;
      scattered_exchange<C>::start(*comm_, ctx, send_blocks_, recv_blocks_).wait(ctx);
    } else {
      exchange_pairwise(ctx, 1);
    }
  }
  //! An exchange takes adjacent blocks. So this starts one for each peer from the `shift`-th on,
  //! and only then waits. The recursion holds the handles.
  void exchange_pairwise(context_type const& ctx, int shift) {
    int const rank = comm_->rank(), ranks = parts_.count;
    if (shift == ranks) return;
    auto const to = at((rank + shift) % ranks), from = at((rank + ranks - shift) % ranks);
    std::ranges::fill(send_, 0);
    std::ranges::fill(recv_, 0);
    send_[to] = std::ssize(send_blocks_[to]);
    recv_[from] = std::ssize(recv_blocks_[from]);
    auto started = comm_->exchange(ctx, send_blocks_[to], send_, recv_blocks_[from], recv_);
    exchange_pairwise(ctx, shift + 1);
    started.wait(ctx);
  }
  void gather_blocks(context_type ctx, std::span<std::byte> all) {
    if (all.empty() || parts_.count == 1) return;
    ctx.scratch = {};
    auto const block = all.size() / at(parts_.count);
    std::ranges::fill(recv_, static_cast<std::int64_t>(block));
    auto const own = std::as_bytes(all.subspan(at(comm_->rank()) * block, block));
    comm_->all_gather(ctx, own, all, recv_).wait(ctx);
  }

  //! With 16-byte loads where the gradient is aligned for them.
  template <class T>
  void average(caller who, context_type const& ctx, std::span<T const> own, T const* inbox,
               std::int64_t stride, float* mean) const {
    constexpr int width = 16 / sizeof(T);
    bool const aligned = reinterpret_cast<std::uintptr_t>(own.data()) % 16 == 0;
    auto const packs = aligned ? std::ssize(own) / width : 0, done = packs * width;
    int const rank = comm_->rank(), ranks = parts_.count;
    auto const inverse = 1 / static_cast<float>(ranks);
    backend::for_each_index(
        who, ctx, packs,
        mean_of_ranks<T, width>{own.data(), inbox, stride, rank, ranks, inverse, mean});
    backend::for_each_index(who, ctx, std::ssize(own) - done,
                            mean_of_ranks<T, 1>{own.data() + done, ranks > 1 ? inbox + done : inbox,
                                                stride, rank, ranks, inverse, mean + done});
  }

  C* comm_;
  node_parts parts_;
  std::span<part_norm> norms_;
  std::span<std::byte> tails_;
  std::vector<std::int64_t> send_, recv_;
  std::vector<std::span<std::byte const>> send_blocks_;
  std::vector<std::span<std::byte>> recv_blocks_;
};

}  // namespace scape::detail
