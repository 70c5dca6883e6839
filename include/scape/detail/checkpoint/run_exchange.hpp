// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sends the ranges ("runs") of one array between ranks as a reshard_plan prescribes, in rounds of
//! bounded size.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/geometry/reshard_plan.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! The maximum number of bytes that a rank sends, or receives, in one round.
inline constexpr std::size_t exchange_round_bytes = std::size_t{8} << 20;

//! Calls take(piece, bytes on the host) for consecutive pieces of a run of `from`.
template <class Take>
void copy_run(caller who, checkpoint_section const& from, reshard_run run, Take const& take) {
  auto const bytes = from.bytes.subspan(static_cast<std::size_t>(run.from) * from.element,
                                        static_cast<std::size_t>(run.length) * from.element);
  if (from.copy == runtime<host_context>::copy) return take(run, std::as_bytes(bytes));
  for_each_piece(who, from.copy, std::as_bytes(bytes), [&](std::span<std::byte const> piece) {
    run.length = static_cast<std::int64_t>(piece.size() / from.element);
    take(run, piece);
    run.from += run.length;
    run.to += run.length;
  });
}

//! Bounds on the runs that travel between ranks.
struct run_extent {
  std::int64_t end = 0;    //!< the largest position + length of any run
  std::int64_t peers = 1;  //!< the most peers that one rank sends to or receives from
};

[[nodiscard]] inline run_extent bound_of(std::span<run_extent const> extents) noexcept {
  run_extent all;
  for (auto const& each : extents)
    all = {std::max(all.end, each.end), std::max(all.peers, each.peers)};
  return all;
}

struct placed_run {
  reshard_run run;
  std::int64_t position = 0;  //!< Element i of the run is sent in round (position + i) / window.
};

//! What one rank sends and receives. Targets are ranks of the communicator.
struct run_traffic {
  //! For each source (old rank), the rank that holds its data. A rank holds at most one source.
  std::vector<int> holders;
  //! Bytes per element, equal on all ranks.
  std::size_t element = 1;
  checkpoint_section const* own = nullptr;  //!< the array that this rank sends from
  std::vector<reshard_run> out = {};        //!< the runs to send, sorted by target
  std::vector<reshard_run> in = {};         //!< the runs to receive, sorted by source
  //! Whether several sources may contribute to one element. Must be equal on all ranks.
  bool is_sum = true;
  //! An alternative to `own` that enqueues the copy of a piece into the send buffer. It may be used
  //! only if no rank sends a run to itself.
  std::function<void(reshard_run const&, std::byte* to)> read = nullptr;
  //! A bound on the extent() of all ranks, equal on all. Without it, the ranks all-gather theirs.
  std::optional<run_extent> bound = {};

  [[nodiscard]] int holder_of(reshard_run const& run) const { return holders[at(run.source)]; }
  [[nodiscard]] bool stays(reshard_run const& run) const { return holder_of(run) == run.target; }

  [[nodiscard]] std::vector<placed_run> placed(std::span<reshard_run const> runs) const {
    std::vector<placed_run> result;
    placed_run last{{-1, -1}};
    for (auto const& run : runs) {
      bool const continues = run.source == last.run.source && run.target == last.run.target;
      auto const next = continues ? last.position + last.run.length : 0;
      result.push_back(last = {run, is_sum ? run.to : next});
    }
    return result;
  }
  [[nodiscard]] run_extent extent() const {
    run_extent result;
    for (auto const* runs : {&out, &in}) {
      std::int64_t peers = 0;
      reshard_run last{-1, -1};
      for (auto const& [run, position] : placed(*runs)) {
        if (stays(run)) continue;
        if (run.source != last.source || run.target != last.target) ++peers;
        last = run;
        result = {std::max(result.end, position + run.length), std::max(result.peers, peers)};
      }
    }
    return result;
  }
};

//! Transfers a run_traffic in all-to-all rounds. If the data is summed, round r moves the r-th
//! window of each target's array, so that all terms of an element arrive together. Otherwise it
//! moves the r-th window of each pair of ranks' traffic, so that no link idles. Data that stays on
//! its rank is copied locally.
template <communicator C>
class run_exchange {
 public:
  using context_type = typename C::context_type;

  //! The constructor is collective. `comm` and `traffic` must outlive the object. Messages use the
  //! context's scratch memory, or a new buffer if the scratch memory is too small.
  run_exchange(caller who, context_type const& ctx, C& comm, run_traffic const& traffic,
               std::size_t round_bytes)
      : who_(who),
        ctx_(ctx),
        comm_(&comm),
        traffic_(&traffic),
        out_(traffic.placed(traffic.out)),
        in_(traffic.placed(traffic.in)) {
    auto const own = traffic.extent();
    auto const all =
        traffic.bound ? *traffic.bound : bound_of(gather_values(who, ctx, comm, std::vector{own}));
    end_ = all.end;
    window_ = std::max<std::int64_t>(
        static_cast<std::int64_t>(round_bytes / traffic.element) / all.peers, 1);
    if (end_ == 0) return;
    auto const longest = bytes_of(std::clamp<std::int64_t>(own.end, 1, window_));
    auto const bytes = at(sealed_size<C>(static_cast<std::int64_t>(longest)) * own.peers);
    auto const needed = workspace_size().add_bytes(bytes).add_bytes(bytes).bytes();
    bool const in_scratch = ctx.scratch.size() >= needed;
    if (in_scratch) scratch_lease::expect_free(who, ctx.scratch);
    arena memory(in_scratch ? ctx.scratch : owned_.emplace(needed).bytes(), who);
    send_ = memory.take<std::byte>(static_cast<std::int64_t>(bytes));
    receive_ = memory.take<std::byte>(static_cast<std::int64_t>(bytes));
    if (in_scratch) ctx_ = with_scratch(ctx, memory);
  }

  //! Runs all rounds; collective and blocking. Calls take(piece, its bytes on the host) for every
  //! incoming piece. The terms of an element come in ascending source order, and a run's pieces in
  //! order.
  template <class Take>
  void run(Take const& take) {
    auto last = end_;
    for (auto const& [run, position] : in_) last = std::max(last, position + run.length);
    for (std::int64_t first = 0; first < last; first += window_) {
      // On the host, these local copies overlap with the transfer.
      auto const take_own = [&] {
        for_each_in_window(in_, first, [&](reshard_run const& piece) {
          if (stays(piece) && !traffic_->is_sum) copy_run(who_, *traffic_->own, piece, take);
        });
      };
      std::vector<std::byte const*> next;
      if (first < end_) {
        next = exchange(first, take_own);
      } else {
        take_own();
      }
      for_each_in_window(in_, first, [&](reshard_run const& piece) {
        if (stays(piece)) {
          if (traffic_->is_sum) copy_run(who_, *traffic_->own, piece, take);
          return;
        }
        auto& bytes = next[at(holder_of(piece))];
        take(piece, std::span(bytes, bytes_of(piece.length)));
        bytes += bytes_of(piece.length);
      });
    }
  }

 private:
  using backend = runtime<context_type>;
  static constexpr bool on_host = std::same_as<context_type, host_context>;

  [[nodiscard]] std::size_t bytes_of(std::int64_t n) const { return at(n) * traffic_->element; }
  [[nodiscard]] int holder_of(reshard_run const& run) const { return traffic_->holder_of(run); }
  [[nodiscard]] bool stays(reshard_run const& run) const { return traffic_->stays(run); }

  template <class F>
  void for_each_in_window(std::span<placed_run const> runs, std::int64_t first, F const& f) const {
    for (auto const& [run, position] : runs) {
      auto const piece = run.cut(first - position, window_);
      if (piece.length > 0) f(piece);
    }
  }

  //! Runs the round whose window starts at `first`, and calls meanwhile() for local work. Returns a
  //! host pointer to the message received from each rank.
  template <class F>
  std::vector<std::byte const*> exchange(std::int64_t first, F const& meanwhile) {
    std::vector<std::int64_t> sent(at(comm_->size())), received(sent);
    std::size_t out = 0, in = 0, open = 0;
    auto const end_message = [&] {
      auto const size = sealed_size<C>(sent[open]);
      out += at(size - std::exchange(sent[open], size));
    };
    for_each_in_window(out_, first, [&](reshard_run const& piece) {
      if (stays(piece)) return;
      if (at(piece.target) != open) end_message();
      open = at(piece.target);
      auto const bytes = bytes_of(piece.length);
      if (traffic_->read) {
        traffic_->read(piece, send_.data() + out);
      } else {
        backend::enqueue_copy(who_, ctx_, send_.data() + out,
                              traffic_->own->bytes.data() + bytes_of(piece.from), bytes);
      }
      sent[at(piece.target)] += static_cast<std::int64_t>(bytes);
      out += bytes;
    });
    end_message();
    for_each_in_window(in_, first, [&](reshard_run const& piece) {
      if (stays(piece)) return;
      received[at(holder_of(piece))] += static_cast<std::int64_t>(bytes_of(piece.length));
    });
    for (auto& count : received) {
      count = sealed_size<C>(count);
      in += at(count);
    }
    sealed_collective started(who_, ctx_, *comm_);
    started.exchange(send_.first(out), sent, receive_.first(in), received);
    if constexpr (on_host) meanwhile();
    started.wait(ctx_, received);
    std::byte const* bytes = receive_.data();
    if constexpr (!on_host) {
      backend::synchronize(who_, ctx_, *comm_);
      // This call follows the wait because its blocking device copies have no timeout.
      meanwhile();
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
  std::vector<placed_run> out_, in_;
  std::int64_t end_ = 0, window_ = 1;
  std::optional<typename backend::buffer> owned_;
  std::span<std::byte> send_, receive_;
  std::vector<std::byte> copied_;
};

}  // namespace scape::detail
