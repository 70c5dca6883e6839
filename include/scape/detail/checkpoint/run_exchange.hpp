// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Moves a plan's runs of one array over a communicator, in rounds of bounded size.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/checkpoint/memory_source.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! The most that a rank sends in one round, and the most that it receives.
inline constexpr std::size_t exchange_round_bytes = std::size_t{8} << 20;

//! What one rank does. Targets are ranks of the communicator.
struct run_traffic {
  std::vector<int> holders;                 //!< by source, the rank that has it; no rank has two
  std::size_t element = 1;                  //!< bytes, alike on all ranks
  checkpoint_section const* own = nullptr;  //!< the array of this rank's source
  std::vector<reshard_run> out = {};        //!< of `own`, by ascending target
  std::vector<reshard_run> in = {};         //!< to this rank, by ascending source
};

//! Round r moves what falls into window r of the targets' arrays, so that the terms of a sum arrive
//! together. What stays on its rank takes no round.
template <communicator C>
class run_exchange {
 public:
  using context_type = typename C::context_type;

  //! Collective. Refers to `comm` and `traffic`. The messages are in the context's
  //! scratch memory, or in a new buffer if that is too small.
  run_exchange(caller who, context_type const& ctx, C& comm, run_traffic const& traffic,
               std::size_t round_bytes)
      : who_(who), ctx_(ctx), comm_(&comm), traffic_(&traffic) {
    extent all;
    for (auto const& rank : gather_values(who, ctx, comm, std::vector{own_extent()}))
      all = {std::max(all.end, rank.end), std::max(all.peers, rank.peers)};
    end_ = all.end;
    window_ = std::max<std::int64_t>(
        static_cast<std::int64_t>(round_bytes / traffic.element) / all.peers, 1);
    auto const bytes = bytes_of(std::min(window_, end_) * all.peers);
    if (bytes == 0) return;
    auto const needed = workspace_size().add_bytes(bytes).add_bytes(bytes).bytes();
    bool const in_scratch = ctx.scratch.size() >= needed;
    if (in_scratch) scratch_lease::expect_free(who, ctx.scratch);
    arena memory(in_scratch ? ctx.scratch : owned_.emplace(needed).bytes(), who);
    send_ = memory.take<std::byte>(static_cast<std::int64_t>(bytes));
    receive_ = memory.take<std::byte>(static_cast<std::int64_t>(bytes));
    if (in_scratch) ctx_ = with_scratch(ctx, memory);
  }

  //! Collective, and blocks. Calls take(piece, bytes on the host) for all of `in`; for each element
  //! by ascending source, and for each run in order.
  template <class Take>
  void run(Take const& take) {
    auto last = end_;
    for (auto const& run : traffic_->in) last = std::max(last, run.to + run.length);
    for (std::int64_t first = 0; first < last; first += window_) {
      auto next = first < end_ ? exchange(first) : std::vector<std::byte const*>();
      for_each_in_window(traffic_->in, first, [&](reshard_run const& piece) {
        if (stays(piece)) return copy_run(who_, *traffic_->own, piece, take);
        auto& bytes = next[at(holder_of(piece))];
        take(piece, std::span(bytes, bytes_of(piece.length)));
        bytes += bytes_of(piece.length);
      });
    }
  }

 private:
  using backend = runtime<context_type>;
  static constexpr bool on_host = std::same_as<context_type, host_context>;
  //! Of what travels.
  struct extent {
    std::int64_t end = 0;    // in the targets' arrays
    std::int64_t peers = 1;  // that one rank sends to, or receives from
  };

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  [[nodiscard]] std::size_t bytes_of(std::int64_t n) const { return at(n) * traffic_->element; }
  [[nodiscard]] int holder_of(reshard_run const& run) const {
    return traffic_->holders[at(run.source)];
  }
  [[nodiscard]] bool stays(reshard_run const& run) const { return holder_of(run) == run.target; }

  [[nodiscard]] extent own_extent() const {
    extent result;
    for (auto const* runs : {&traffic_->out, &traffic_->in}) {
      std::int64_t peers = 0;
      reshard_run last{-1, -1};
      for (auto const& run : *runs) {
        if (stays(run)) continue;
        if (run.source != last.source || run.target != last.target) ++peers;
        last = run;
        result = {std::max(result.end, run.to + run.length), std::max(result.peers, peers)};
      }
    }
    return result;
  }
  template <class F>
  void for_each_in_window(std::span<reshard_run const> runs, std::int64_t first, F const& f) const {
    for (auto const& run : runs) {
      auto const piece = run.cut(first - run.to, window_);
      if (piece.length > 0) f(piece);
    }
  }

  //! Returns where each rank's message begins on the host.
  std::vector<std::byte const*> exchange(std::int64_t first) {
    std::vector<std::int64_t> sent(at(comm_->size())), received(sent);
    std::size_t out = 0, in = 0;
    for_each_in_window(traffic_->out, first, [&](reshard_run const& piece) {
      if (stays(piece)) return;
      auto const bytes = bytes_of(piece.length);
      backend::enqueue_copy(who_, ctx_, send_.data() + out,
                            traffic_->own->bytes.data() + bytes_of(piece.from), bytes);
      sent[at(piece.target)] += static_cast<std::int64_t>(bytes);
      out += bytes;
    });
    for_each_in_window(traffic_->in, first, [&](reshard_run const& piece) {
      if (stays(piece)) return;
      received[at(holder_of(piece))] += static_cast<std::int64_t>(bytes_of(piece.length));
      in += bytes_of(piece.length);
    });
    comm_->exchange(ctx_, std::as_bytes(send_.first(out)), sent, receive_.first(in), received)
        .wait(ctx_);
    std::byte const* bytes = receive_.data();
    if constexpr (!on_host) {
      backend::synchronize(who_, ctx_, *comm_);
      copied_.resize(in);
      backend::copy(who_, copied_.data(), bytes, in);
      bytes = copied_.data();
    }
    std::vector<std::byte const*> messages;
    for (auto const count : received) {
      messages.push_back(bytes);
      bytes += count;
    }
    return messages;
  }

  caller who_;
  context_type ctx_;
  C* comm_;
  run_traffic const* traffic_;
  std::int64_t end_ = 0, window_ = 1;
  std::optional<typename backend::buffer> owned_;
  std::span<std::byte> send_, receive_;
  std::vector<std::byte> copied_;
};

}  // namespace scape::detail
