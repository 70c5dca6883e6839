// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The ranks of a job as N equal nodes of L ranks, for hierarchical_optimizer. make_hierarchy() is
//! in the folder hierarchy/, with one header per communicator.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <numeric>
#include <optional>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/comm/placement.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape {

//! Pass this as `ranks_per_node` to make the ranks of each machine form one node.
inline constexpr int detect_nodes = 0;

namespace detail {
struct hierarchy_access;

//! Declares that two communicators share streams, so that a wait on either ends if the other fails.
template <class Within, class Other>
void fail_together(Within& within, Other& other, [[maybe_unused]] bool is_same_level) {
  if constexpr (std::same_as<Within, Other>) {
    if (!is_same_level) hints<Within>::fail_together(within, other);
  } else if constexpr (requires { hints<Other>::watch(other, hints<Within>::guard_of(within)); }) {
    auto guard = hints<Within>::guard_of(within);
    guard.is_same_level = is_same_level;
    hints<Other>::watch(other, std::move(guard));
  }
}
}  // namespace detail

//! Holds one rank's communicators within its node and between the nodes. Use a hierarchy from one
//! thread at a time, and do not move it while an optimizer uses it. All ranks must destroy their
//! hierarchies together.
template <communicator Within, communicator Between = Within>
class hierarchy {
 public:
  using context_type = typename Within::context_type;
  static_assert(std::same_as<context_type, typename Between::context_type>,
                "both levels must work on the same memory; wrap a host communicator in "
                "host_staged_communicator");

  //! Builds a hierarchy from existing communicators. `within` connects the L ranks of this node.
  //! `between` connects the N ranks that have the same within.rank(), and must order the nodes in
  //! the same way on all ranks. `ranks` lists the job's ranks node by node, and defaults to 0, 1,
  //! 2, ...; a length other than N * L throws argument_error. `resources` is kept alive until the
  //! communicators have been destroyed.
  //!
  //! `for_norms` is a second communicator of the node, which all ranks give or none. A delayed step
  //! sums its gradient norms on it, so that `within` is free to reduce-scatter the next gradients
  //! during their backward pass. If it sends through the host, it also keeps `within` from waiting
  //! for other nodes. Throws argument_error unless it has `within`'s rank and size.
  hierarchy(Within within, Between between, std::vector<int> ranks = {},
            std::shared_ptr<void> resources = {},
            std::type_identity_t<std::optional<Between>> for_norms = std::nullopt)
      : resources_(std::move(resources)),
        within_(std::move(within)),
        between_(std::move(between)),
        for_norms_(std::move(for_norms)),
        ranks_(std::move(ranks)) {
    if (ranks_.empty()) {
      ranks_.resize(static_cast<std::size_t>(size()));
      std::iota(ranks_.begin(), ranks_.end(), 0);
    }
    detail::expect_equal("hierarchy", "the length of ranks", std::ssize(ranks_), size());
    detail::expect(!for_norms_ || (for_norms_->rank() == within_.rank() &&
                                   for_norms_->size() == within_.size()),
                   "hierarchy", "for_norms must have the rank and the size of `within`");
    detail::fail_together(within_, between_, /*is_same_level=*/false);
    if (!for_norms_) return;
    detail::fail_together(*for_norms_, between_, /*is_same_level=*/false);
    detail::fail_together(within_, *for_norms_, /*is_same_level=*/true);
  }
  hierarchy(hierarchy&&) noexcept = default;
  hierarchy& operator=(hierarchy&&) = delete;
  ~hierarchy() = default;

  //! This rank's number in the whole job, and the job's number of ranks.
  [[nodiscard]] int rank() const noexcept { return rank_of(node(), local_rank()); }
  [[nodiscard]] int size() const noexcept { return nodes() * ranks_per_node(); }
  [[nodiscard]] int node() const noexcept { return between_.rank(); }
  [[nodiscard]] int nodes() const noexcept { return between_.size(); }
  [[nodiscard]] int local_rank() const noexcept { return within_.rank(); }
  [[nodiscard]] int ranks_per_node() const noexcept { return within_.size(); }
  //! Returns the job-wide rank of a node's local rank. Requires node < nodes() and local_rank <
  //! ranks_per_node().
  [[nodiscard]] int rank_of(int node, int local_rank) const noexcept {
    int const index = node * ranks_per_node() + local_rank;
    return ranks_[static_cast<std::size_t>(index)];
  }

  [[nodiscard]] Within& within_node() noexcept { return within_; }
  [[nodiscard]] Between& between_nodes() noexcept { return between_; }

  //! Aborts all communicators, so that the peers get an error. It skips those without abort().
  void abort(std::string const& why) {
    if constexpr (requires { within_.abort(why); }) within_.abort(why);
    if constexpr (requires { between_.abort(why); }) {
      between_.abort(why);
      if (for_norms_) for_norms_->abort(why);
    }
  }

 private:
  friend detail::hierarchy_access;

  std::shared_ptr<void> resources_;
  Within within_;
  Between between_;
  std::optional<Between> for_norms_;
  std::vector<int> ranks_;
};

namespace detail {

struct hierarchy_access {
  //! Returns the constructor's argument `for_norms`, or null if none was given. A delayed step sums
  //! its gradient norms within the node on this communicator, so that `within` stays free.
  template <class Within, class Between>
  static Between* for_norms(hierarchy<Within, Between>& ranks) noexcept {
    return ranks.for_norms_ ? &*ranks.for_norms_ : nullptr;
  }
};

//! Collective. Implements make_hierarchy() for a host communicator that has split(color, key).
template <communicator C>
[[nodiscard]] hierarchy<C> split_into_nodes(C& job, std::uint64_t machine, int ranks_per_node) {
  caller const who{"make_hierarchy", job.rank(), job.size()};
  auto place = place_ranks(
      who, gather_values(who, {}, job, std::vector{node_claim{machine, ranks_per_node}}));
  auto within = job.split(place.node, place.local_rank);
  auto between = job.split(place.local_rank, place.node);
  auto for_norms = job.split(place.node, place.local_rank);
  return {std::move(within), std::move(between), std::move(place.ranks), {}, std::move(for_norms)};
}

//! Returns `whole` after checking that it has one shard per rank of the job.
template <class Ranks>
[[nodiscard]] layout for_job(Ranks const& ranks, layout whole) {
  expect_equal({"hierarchical_optimizer", ranks.rank(), ranks.size()}, "the number of shards",
               whole.shards(), ranks.size(), "a layout has one shard per rank of the job");
  return whole;
}

enum class level : bool { within_node, between_nodes };

//! Aborts both communicators after the one at level `where` has failed with `e`. Throws a
//! peer_error whose rank numbers refer to the whole job.
template <class Ranks>
[[noreturn]] void fail_level(Ranks& ranks, level where, peer_error const& e) {
  bool const within = where == level::within_node;
  std::string text = within ? "within the node" : "between the nodes";
  int peer = e.peer();
  if (peer >= 0) {
    peer = within ? ranks.rank_of(ranks.node(), peer) : ranks.rank_of(peer, ranks.local_rank());
    text = "contact with rank " + std::to_string(peer) + " is lost " + text;
  }
  std::string const cause = e.what();
  auto const prefix_length = cause.find(": ") + 2;  // of "scape::operation [rank r of n]: "
  text += "; " + e.operation() +
          " reports (in that level's rank numbers): " + cause.substr(prefix_length);
  ranks.abort(text);
  throw peer_error("hierarchy", text, peer, ranks.rank(), ranks.size());
}

//! Returns f(), which must communicate only on level `where`. A failure aborts both levels'
//! communicators, so that all ranks learn of it without waiting for further timeouts. A peer_error
//! is rethrown with job-wide rank numbers. Calls may be nested.
template <class Ranks, class F>
decltype(auto) on_level(Ranks& ranks, level where, F const& f) {
  try {
    return f();
  } catch (argument_error const&) {  // no communication has started, so there is no need to abort
    throw;
  } catch (checkpoint_error const&) {
    throw;
  } catch (other_level_error const& e) {
    fail_level(ranks, where == level::within_node ? level::between_nodes : level::within_node, e);
  } catch (peer_error const& e) {
    if (e.operation() == "hierarchy") throw;
    fail_level(ranks, where, e);
  } catch (std::exception const& e) {
    ranks.abort(e.what());
    throw;
  }
}

//! Whether a node's collectives are kernels, while its ranks wait for other nodes on the host.
template <class Within, class Between>
inline constexpr bool waits_on_host_only =
    stages_through_host<Between> && !stages_through_host<Within>;

//! Collective within a node. Where only the host may wait for other nodes, it returns once all the
//! node's ranks have called it. The kernel of a collective that they start next then has no rank to
//! wait for that is held up by a slow link. Elsewhere it does nothing.
template <class Within, class Between>
void meet_in_node([[maybe_unused]] hierarchy<Within, Between>& ranks) {
  if constexpr (waits_on_host_only<Within, Between> &&
                requires(Between & comm) { hints<Between>::meet(comm); }) {
    if (auto* const node = hierarchy_access::for_norms(ranks))
      on_level(ranks, level::within_node, [&] { hints<Between>::meet(*node); });
  }
}

}  // namespace detail

//! Collective. All-gathers one host value per rank, such as a loss to log, and returns the values
//! in rank order. Allocates and blocks. On CUDA it uses the scratch memory, and you must call the
//! optimizer's wait_for_masks() first. Throws peer_error if a rank is lost.
template <transportable T, communicator Within, communicator Between>
[[nodiscard]] std::vector<T> gather(typename Within::context_type const& ctx,
                                    hierarchy<Within, Between>& ranks, T const& own) {
  detail::caller const who{"gather", ranks.rank(), ranks.size()};
  detail::meet_in_node(ranks);
  std::vector<T> by_node(1, own);
  detail::on_level(ranks, detail::level::within_node, [&] {
    by_node = detail::gather_values(who, ctx, ranks.within_node(), by_node);
  });
  detail::on_level(ranks, detail::level::between_nodes, [&] {
    by_node = detail::gather_values(who, ctx, ranks.between_nodes(), by_node);
  });
  auto by_rank = by_node;
  for (int i = 0, width = ranks.ranks_per_node(); i < ranks.size(); ++i) {
    by_rank.at(static_cast<std::size_t>(ranks.rank_of(i / width, i % width))) =
        by_node[static_cast<std::size_t>(i)];
  }
  return by_rank;
}

}  // namespace scape
