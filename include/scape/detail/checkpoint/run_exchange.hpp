// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Moves a plan's runs of one array over a communicator, in rounds of bounded size.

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

//! The most that a rank sends in one round, and the most that it receives.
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

//! What one rank sends and receives. Targets are ranks of the communicator.
struct run_traffic {
  std::vector<int> holders;                 //!< by source, the rank that has it; no rank has two
  std::size_t element = 1;                  //!< bytes, alike on all ranks
  checkpoint_section const* own = nullptr;  //!< the array of this rank's source
  std::vector<reshard_run> out = {};        //!< of `own`, by ascending target
  std::vector<reshard_run> in = {};         //!< to this rank, by ascending source
  bool is_sum = true;  //!< several sources may have the same element; alike on all ranks
  //! In place of `own`, if no run stays on its rank: enqueues the copy of a piece.
  std::function<void(reshard_run const&, std::byte* to)> read = nullptr;
};

//! For a sum, round r moves what falls into window r of the targets' arrays, so that the terms
//! arrive together. Otherwise it moves window r of what each pair of ranks exchanges, so that no
//! link idles. What stays on its rank takes no round.
template <communicator C>
class run_exchange {
 public:
  using context_type = typename C::context_type;

  //! Collective. Refers to `comm` and `traffic`. The messages are in the context's
  //! scratch memory, or in a new buffer if that is too small.
  run_exchange(caller who, context_type const& ctx, C& comm, run_traffic const& traffic,
               std::size_t round_bytes)
      : who_(who),
        ctx_(ctx),
        comm_(&comm),
        traffic_(&traffic),
        out_(placed(traffic.out)),
        in_(placed(traffic.in)) {
    extent all;
    for (auto const& rank : gather_values(who, ctx, comm, std::vector{own_extent()}))
      all = {std::max(all.end, rank.end), std::max(all.peers, rank.peers)};
    end_ = all.end;
    window_ = std::max<std::int64_t>(
        static_cast<std::int64_t>(round_bytes / traffic.element) / all.peers, 1);
    auto const bytes = at(
        sealed_size<C>(static_cast<std::int64_t>(bytes_of(std::min(window_, end_)))) * all.peers);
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
    for (auto const& [run, position] : in_) last = std::max(last, position + run.length);
    for (std::int64_t first = 0; first < last; first += window_) {
      auto const take_own = [&] {  // during the transfer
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
  //! Bounds on the runs that travel between ranks.
  struct extent {
    std::int64_t end = 0;    // of the positions
    std::int64_t peers = 1;  // that one rank sends to, or receives from
  };

  struct placed_run {
    reshard_run run;
    std::int64_t position = 0;  // decides its rounds
  };

  [[nodiscard]] std::size_t bytes_of(std::int64_t n) const { return at(n) * traffic_->element; }
  [[nodiscard]] int holder_of(reshard_run const& run) const {
    return traffic_->holders[at(run.source)];
  }
  [[nodiscard]] bool stays(reshard_run const& run) const { return holder_of(run) == run.target; }

  [[nodiscard]] std::vector<placed_run> placed(std::span<reshard_run const> runs) const {
    std::vector<placed_run> result;
    placed_run last{{-1, -1}};
    for (auto const& run : runs) {
      bool const continues = run.source == last.run.source && run.target == last.run.target;
      auto const next = continues ? last.position + last.run.length : 0;
      result.push_back(last = {run, traffic_->is_sum ? run.to : next});
    }
    return result;
  }
  [[nodiscard]] extent own_extent() const {
    extent result;
    for (auto const* runs : {&out_, &in_}) {
      std::int64_t peers = 0;
      reshard_run last{-1, -1};
      for (auto const& [run, position] : *runs) {
        if (stays(run)) continue;
        if (run.source != last.source || run.target != last.target) ++peers;
        last = run;
        result = {std::max(result.end, position + run.length), std::max(result.peers, peers)};
      }
    }
    return result;
  }
  template <class F>
  void for_each_in_window(std::span<placed_run const> runs, std::int64_t first, F const& f) const {
    for (auto const& [run, position] : runs) {
      auto const piece = run.cut(first - position, window_);
      if (piece.length > 0) f(piece);
    }
  }

  //! Returns where each rank's message begins on the host.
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
      meanwhile();  // not earlier, since its copies have no timeout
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
