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
#include <scape/detail/hierarchy/node_mean.hpp>
#include <scape/detail/hierarchy/parts.hpp>
#include <scape/detail/host/runtime.hpp>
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
  //! Of reduce_scatter().
  [[nodiscard]] static std::size_t scratch_bytes(node_parts const& parts) noexcept {
    return workspace_size().add<std::byte>((parts.count - 1) * chunk_bytes(parts)).bytes();
  }

  node_collectives(C& comm, std::int64_t n, arena& storage)
      : comm_(&comm),
        parts_{n, comm.size()},
        norms_(storage.take<part_norm>(parts_.count)),
        tails_(std::as_writable_bytes(storage.take<float>(parts_.count * padded(parts_.tail())))),
        send_(at(parts_.count)),
        recv_(send_) {}

  template <class T>
  [[nodiscard]] std::span<T> own_part(std::span<T> whole) const noexcept {
    return slice(whole, parts_[comm_->rank()]);
  }

  //! Writes the node's mean of this rank's part. The chunks for different peers are not adjacent,
  //! so each travels in an exchange of its own, which saves a copy of the whole gradient.
  template <class T>
  void reduce_scatter(caller who, context_type const& ctx, std::span<T const> gradient,
                      std::span<float> mean) {
    int const rank = comm_->rank(), ranks = parts_.count;
    auto const length = chunk_bytes(parts_) / std::int64_t{sizeof(T)};
    arena scratch(ctx.scratch, who);
    auto const inbox = scratch.take<T>((ranks - 1) * length);
    for (std::int64_t first = 0; first < parts_.longest(); first += length) {
      auto const chunk_of = [&](int part) {
        auto const [begin, end] = parts_[part];
        return slice(gradient,
                     {std::min(begin + first, end), std::min(begin + first + length, end)});
      };
      auto const own = chunk_of(rank);
      for (int shift = 1; shift < ranks; ++shift) {
        int const to = (rank + shift) % ranks, from = (rank + ranks - shift) % ranks;
        auto const slot = inbox.subspan(at((from < rank ? from : from - 1) * length), own.size());
        send_and_receive(with_scratch(ctx, scratch), std::as_bytes(chunk_of(to)), to,
                         std::as_writable_bytes(slot), from);
      }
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

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  static std::int64_t padded(std::int64_t count) noexcept { return (count + 63) / 64 * 64; }
  template <class T>
  static std::span<T> slice(std::span<T> whole, index_range range) noexcept {
    return whole.subspan(at(range.begin), at(range.size()));
  }
  //! From each peer. Together they take at most a byte per parameter, and on the host fit a cache.
  static std::int64_t chunk_bytes(node_parts const& parts) noexcept {
    constexpr std::int64_t most = std::same_as<context_type, host_context> ? 1 << 23 : 1 << 30;
    return padded(std::max<std::int64_t>(std::min(parts.longest(), most / parts.count), 1024));
  }

  void send_and_receive(context_type const& ctx, std::span<std::byte const> send, int to,
                        std::span<std::byte> recv, int from) {
    std::ranges::fill(send_, 0);
    std::ranges::fill(recv_, 0);
    send_[at(to)] = std::ssize(send);
    recv_[at(from)] = std::ssize(recv);
    comm_->exchange(ctx, send, send_, recv, recv_).wait(ctx);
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
};

}  // namespace scape::detail
