// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The collectives with which sites copy checkpoint files. The communicators' types are erased, so
//! that the code for sites is compiled once for all optimizers and backends.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <optional>
#include <span>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/report.hpp>
#include <scape/detail/checkpoint/run_exchange.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/hierarchy.hpp>

namespace scape::detail {

//! The most bytes of files that a rank sends, or receives, in one round. Every round waits for a
//! round trip, and 100 ms carry 125 MB at 10 Gbit/s, so two ranks of a site fill such a link.
inline constexpr std::size_t site_round_bytes = std::size_t{64} << 20;

//! A job's ranks are numbered node by node, like their files. In a flat job, each rank is a node.
struct site_network {
  using piece_taker = std::function<void(reshard_run const&, std::span<std::byte const>)>;

  caller who;
  int ranks_per_node = 1;
  copy_function copy = nullptr;  //!< This copies from the host into a message.
  //! This all-gathers equally many bytes from each rank.
  std::function<std::vector<char>(std::vector<char> const&)> gather_bytes = nullptr;
  //! This is a run_exchange on one level's communicator, with the given bytes per round.
  std::function<void(level, run_traffic const&, std::size_t, piece_taker const&)> exchange =
      nullptr;
  std::size_t round_bytes = site_round_bytes;

  //! Returns all ranks' values in rank order. Every rank must pass equally many, and at least one.
  template <class T>
  [[nodiscard]] std::vector<T> gather(std::vector<T> const& own) const {
    static_assert(std::is_trivially_copyable_v<T>);
    auto const* const first = reinterpret_cast<char const*>(own.data());
    auto const bytes = gather_bytes({first, first + own.size() * sizeof(T)});
    std::vector<T> all(bytes.size() / sizeof(T));
    std::memcpy(static_cast<void*>(all.data()), bytes.data(), bytes.size());
    return all;
  }

  //! Calls f(), which must not communicate, and returns the numbers that it returned on all ranks.
  //! If it throws on any rank, all ranks throw checkpoint_error.
  [[nodiscard]] std::vector<std::int64_t> ask_all(std::function<std::int64_t()> const& f) const {
    struct answer {
      checkpoint_report report;
      std::int64_t number = 0;
    };
    std::vector<answer> own(1);
    own[0].report =
        attempt(checkpoint_outcome::failed, [&](checkpoint_report&) { own[0].number = f(); });
    std::vector<std::int64_t> numbers;
    for (auto const& [report, number] : gather(own)) {
      if (report.result != checkpoint_outcome::good) fail_checkpoint(who, report.why.data());
      numbers.push_back(number);
    }
    return numbers;
  }
  //! This is ask_all() for a function without a result.
  void on_all(std::function<void()> const& f) const {
    static_cast<void>(ask_all([&] {
      f();
      return 0;
    }));
  }
};

template <communicator C>
void exchange_files(caller who, typename C::context_type ctx, C& comm, run_traffic const& traffic,
                    std::size_t round_bytes, site_network::piece_taker const& take) {
  // The exchange would allocate a plain buffer, and freeing that on a GPU could block on a peer
  // that has already entered the next collective.
  std::optional<typename runtime<typename C::context_type>::step_buffer> larger;
  auto const needed = 2 * round_bytes + (std::size_t{1} << 20);
  if (ctx.scratch.size() < needed) ctx.scratch = larger.emplace(needed).bytes();
  run_exchange(who, ctx, comm, traffic, round_bytes).run(take);
}

//! `comm` must outlive the result.
template <communicator C>
[[nodiscard]] site_network network_of_ranks(caller who, typename C::context_type const& ctx,
                                            C& comm) {
  site_network net{.who = who, .copy = runtime<typename C::context_type>::copy};
  net.gather_bytes = [who, ctx, &comm](std::vector<char> const& own) {
    return gather_values(who, ctx, comm, own);
  };
  net.exchange = [who, ctx, &comm](level, run_traffic const& traffic, std::size_t round_bytes,
                                   site_network::piece_taker const& take) {
    exchange_files(who, ctx, comm, traffic, round_bytes, take);
  };
  return net;
}

//! The hierarchy `ranks` must outlive the result.
template <class Context, class Hierarchy>
[[nodiscard]] site_network network_of_nodes(caller who, Context const& ctx, Hierarchy& ranks) {
  auto const within = network_of_ranks(who, ctx, ranks.within_node());
  auto const between = network_of_ranks(who, ctx, ranks.between_nodes());
  site_network net{.who = who, .ranks_per_node = ranks.ranks_per_node(), .copy = between.copy};
  net.gather_bytes = [within, between, &ranks](std::vector<char> const& own) {
    auto const node = on_level(ranks, level::within_node, [&] { return within.gather_bytes(own); });
    return on_level(ranks, level::between_nodes, [&] { return between.gather_bytes(node); });
  };
  net.exchange = [within, between, &ranks](level where, run_traffic const& traffic,
                                           std::size_t round_bytes,
                                           site_network::piece_taker const& take) {
    auto const& own = where == level::within_node ? within : between;
    on_level(ranks, where, [&] { own.exchange(where, traffic, round_bytes, take); });
  };
  return net;
}

}  // namespace scape::detail
