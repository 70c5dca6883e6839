// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The all-to-all-v of hierarchical_communicator. A block first goes to the rank of the sender's
//! node that has the receiver's local rank, and from there to the receiver.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <numeric>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/host/runtime.hpp>

namespace scape::detail {

//! Both phases block: a relay must learn the lengths, and its memory serves the next call.
template <class Context>
class relay {
 public:
  //! Receives what the ranks of this node send to this local rank of any node.
  template <class Intra>
  void collect(caller who, Context const& ctx, Intra& intra, std::span<std::byte const> send,
               std::span<std::int64_t const> counts) {
    auto const width = static_cast<std::size_t>(intra.size());
    nodes_ = counts.size() / width;
    auto const bytes = counts.size_bytes();
    auto const lengths = memory(2 * bytes);
    to_.assign(width, static_cast<std::int64_t>(bytes / width));
    backend::synchronize(who, ctx, intra);
    backend::copy(who, lengths.data(), counts.data(), bytes);
    intra.exchange(ctx, lengths.first(bytes), to_, lengths.last(bytes), to_).wait(ctx);
    backend::synchronize(who, ctx, intra);
    held_.resize(counts.size());
    backend::copy(who, held_.data(), lengths.last(bytes).data(), bytes);

    from_.resize(width);
    for (std::size_t b = 0; b < width; ++b) {
      to_[b] = total(row(counts, b));
      from_[b] = total(row(held_, b));
    }
    intra.exchange(ctx, send, to_, memory(static_cast<std::size_t>(total(held_))), from_).wait(ctx);
    backend::synchronize(who, ctx, intra);
  }

  //! Forwards it, in one exchange for each local sender.
  template <class Inter>
  void forward(caller who, Context const& ctx, Inter& inter, std::span<std::byte> recv,
               std::span<std::int64_t const> counts) {
    auto send = memory_;
    for (std::size_t b = 0; b < from_.size(); ++b) {
      auto const out = send.first(static_cast<std::size_t>(from_[b]));
      auto const in = recv.first(static_cast<std::size_t>(total(row(counts, b))));
      inter.exchange(ctx, out, row(held_, b), in, row(counts, b)).wait(ctx);
      send = send.subspan(out.size());
      recv = recv.subspan(in.size());
    }
    backend::synchronize(who, ctx, inter);
  }

 private:
  using backend = runtime<Context>;

  static std::int64_t total(std::span<std::int64_t const> counts) {
    return std::reduce(counts.begin(), counts.end());
  }
  [[nodiscard]] std::span<std::int64_t const> row(std::span<std::int64_t const> counts,
                                                  std::size_t local_rank) const {
    return counts.subspan(local_rank * nodes_, nodes_);
  }
  std::span<std::byte> memory(std::size_t bytes) {
    if (bytes > memory_.size()) {
      auto larger = std::make_shared<typename backend::buffer>(bytes);
      memory_ = larger->bytes();
      buffer_ = std::move(larger);
    }
    return memory_.first(bytes);
  }

  std::shared_ptr<void> buffer_;  // type-erased, so that only exchange() needs the CUDA backend
  std::span<std::byte> memory_;
  std::size_t nodes_ = 0;
  std::vector<std::int64_t> to_, from_;  // bytes, by local rank
  std::vector<std::int64_t> held_;       // bytes, by local sender and receiving node
};

}  // namespace scape::detail
