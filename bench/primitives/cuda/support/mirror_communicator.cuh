// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank of a run of any size, on one device or on the host.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/host/runtime.hpp>
#include <scape/layout.hpp>

namespace scape::bench {

//! A layout whose shards all have the given spans, of which offsets and names are ignored.
[[nodiscard]] inline layout repeated_layout(std::vector<parameter_span> const& shard, int ranks,
                                            int block_length = 1) {
  std::vector<parameter_span> spans;
  std::int64_t n = 0;
  for (int p = 0; p < ranks; ++p) {
    for (auto span : shard) {
      span.name = std::to_string(spans.size());
      span.offset = n;
      n += span.length;
      spans.push_back(span);
    }
  }
  return {n, ranks, spans, {.alignment = 1, .block_length = block_length}};
}

//! Its peers send back what they get from it. With a repeated_layout() all shards then have the
//! same mask, so the messages are valid and a step does one rank's real work.
template <class Context>
class mirror_communicator {
 public:
  using context_type = Context;
  struct handle_type {
    mirror_communicator* comm;
    Context started_on;
    void wait([[maybe_unused]] Context const& ctx) const {
      if constexpr (requires { ctx.stream; })
        comm->event_.order(who, started_on.stream, ctx.stream);
    }
  };

  mirror_communicator(int rank, int size) : rank_(rank), size_(size) {}
  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }

  //! In place. It repeats this rank's block, so blocks of other lengths, as those of damping's
  //! bases, get arbitrary bytes.
  handle_type all_gather(Context const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const>) {
    if (send.empty()) return {this, ctx};
    if (rank_ > 0) runtime::enqueue_copy(who, ctx, recv.data(), send.data(), send.size());
    for (auto done = send.size(); done < recv.size(); done *= 2) {
      runtime::enqueue_copy(who, ctx, recv.data() + done, recv.data(),
                            std::min(done, recv.size() - done));
    }
    return {this, ctx};
  }
  handle_type exchange(Context const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const>, std::span<std::byte> recv,
                       std::span<std::int64_t const>) {
    detail::expect_equal(who, "the number of bytes", std::ssize(recv), std::ssize(send));
    runtime::enqueue_copy(who, ctx, recv.data(), send.data(), send.size());
    return {this, ctx};
  }

 private:
  using runtime = detail::runtime<Context>;
  static constexpr detail::caller who = "mirror_communicator";

  int rank_;
  int size_;
  detail::cuda_event event_{"mirror_communicator"};
};

}  // namespace scape::bench
