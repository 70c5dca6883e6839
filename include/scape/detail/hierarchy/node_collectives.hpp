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
    auto const inbox = (parts.count - 1) * chunk_bytes(parts);
    return workspace_size()
        .add<std::byte>(inbox)
        .template add<std::byte>(stages(parts) ? inbox : 0)
        .bytes();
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

  //! The number of chunks in which reduce_scatter() moves a gradient of T.
  template <class T>
  [[nodiscard]] static std::int64_t chunks(node_parts const& parts) noexcept {
    auto const length = chunk_bytes(parts) / std::int64_t{sizeof(T)};
    return (parts.longest() + length - 1) / length;
  }

  //! Writes the node's mean of this rank's part, a chunk of every part at a time. Each chunk
  //! travels to and from all peers at once.
  template <class T>
  void reduce_scatter(caller who, context_type const& ctx, std::span<T const> gradient,
                      std::span<float> mean) {
    auto const length = chunk_bytes(parts_) / std::int64_t{sizeof(T)};
    auto const room = (parts_.count - 1) * length;
    arena scratch(ctx.scratch, who);
    auto const inbox = scratch.take<T>(room), outbox = scratch.take<T>(stages(parts_) ? room : 0);
    for (std::int64_t c = 0; c < chunks<T>(parts_); ++c) {
      chunk<T> const now{gradient, parts_, c * length, length};
      if (stages(parts_)) {
        exchange_staged(who, with_scratch(ctx, scratch), now, outbox, inbox);
      } else {
        exchange_in_place(ctx, now, inbox, 1);
      }
      auto const own = now.of(comm_->rank());
      if (own.empty()) continue;
      average(who, ctx, own, inbox.data(), padded(std::ssize(own)), mean.data() + now.first);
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

  //! Up to `length` elements of every part, from its element `first` on.
  template <class T>
  struct chunk {
    std::span<T const> gradient;
    node_parts parts;
    std::int64_t first, length;

    [[nodiscard]] std::span<T const> of(int part) const noexcept {
      auto const [begin, end] = parts[part];
      return slice(gradient, {std::min(begin + first, end), std::min(begin + first + length, end)});
    }
  };

  //! An exchange takes adjacent blocks, and a stream runs one exchange after the other. So there
  //! the chunks for several peers are copied side by side first.
  static bool stages(node_parts const& parts) noexcept { return on_stream && parts.count > 2; }
  //! For each peer. Inbox and outbox take at most a byte per parameter, and on the host fit a
  //! cache. On a stream a 16-bit gradient has at most 12 chunks: with the step's 4 all-gathers,
  //! that is as many operations as nccl_communicator lets the host run ahead.
  static std::int64_t chunk_bytes(node_parts const& parts) noexcept {
    auto const most = parts.longest() / (stages(parts) ? 2 : 1);
    auto const wanted =
        on_stream ? std::max<std::int64_t>((1 << 30) / parts.count, parts.longest() / 6 + 1)
                  : (1 << 23) / parts.count;
    auto const bytes = std::max<std::int64_t>(std::min(most, wanted), 1024);
    return padded((bytes + 3) / 4) * 4;  // holds a padded() number of floats
  }

  //! One exchange. The blocks are padded, so that all are aligned.
  template <class T>
  void exchange_staged(caller who, context_type const& ctx, chunk<T> const& now,
                       std::span<T> outbox, std::span<T> inbox) {
    int const rank = comm_->rank();
    auto const stride = padded(std::ssize(now.of(rank)));
    std::int64_t filled = 0;
    for (int peer = 0; peer < parts_.count; ++peer) {
      auto const block = peer == rank ? std::span<T const>() : now.of(peer);
      backend::enqueue_copy(who, ctx, outbox.data() + filled, block.data(), block.size_bytes());
      filled += padded(std::ssize(block));
      send_[at(peer)] = padded(std::ssize(block)) * std::int64_t{sizeof(T)};
      recv_[at(peer)] = peer == rank ? 0 : stride * std::int64_t{sizeof(T)};
    }
    auto const send = std::as_bytes(outbox.first(at(filled)));
    auto const recv = std::as_writable_bytes(inbox.first(at((parts_.count - 1) * stride)));
    comm_->exchange(ctx, send, send_, recv, recv_).wait(ctx);
  }

  //! Straight from the gradient: starts an exchange for each peer from the `shift`-th on, and only
  //! then waits. The recursion holds the handles.
  template <class T>
  void exchange_in_place(context_type ctx, chunk<T> const& now, std::span<T> inbox, int shift) {
    int const rank = comm_->rank(), ranks = parts_.count;
    if (shift == ranks) return;
    int const to = (rank + shift) % ranks, from = (rank + ranks - shift) % ranks;
    auto const count = std::ssize(now.of(rank));
    auto const slot = inbox.subspan(at((from < rank ? from : from - 1) * padded(count)), at(count));
    auto const send = std::as_bytes(now.of(to));
    auto const recv = std::as_writable_bytes(slot);
    std::ranges::fill(send_, 0);
    std::ranges::fill(recv_, 0);
    send_[at(to)] = std::ssize(send);
    recv_[at(from)] = std::ssize(recv);
    ctx.scratch = {};
    auto started = comm_->exchange(ctx, send, send_, recv, recv_);
    exchange_in_place(ctx, now, inbox, shift + 1);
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
};

}  // namespace scape::detail
