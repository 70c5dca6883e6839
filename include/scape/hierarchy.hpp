// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The ranks of a job as N equal nodes of L ranks, for hierarchical_optimizer. make_hierarchy() is
//! in hierarchy/threads.hpp, hierarchy/mpi.hpp and hierarchy/nccl.hpp.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <cstddef>
#include <exception>
#include <memory>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape {

//! As `ranks_per_node`: the ranks of one machine form a node.
inline constexpr int detect_nodes = 0;

//! One rank's two communicators. For one thread at a time; do not move it while an optimizer uses
//! it. All ranks destroy theirs together.
template <communicator C>
class hierarchy {
 public:
  using context_type = typename C::context_type;

  //! From communicators of your own: `within` connects the L ranks of this node, and `between` the
  //! N ranks with this within.rank(), ordered alike for all of them. `ranks` lists the job's
  //! ranks node by node (argument_error unless there are N L); by default they are consecutive.
  //! `resources` is released after the communicators.
  hierarchy(C within, C between, std::vector<int> ranks = {}, std::shared_ptr<void> resources = {})
      : resources_(std::move(resources)),
        within_(std::move(within)),
        between_(std::move(between)),
        ranks_(std::move(ranks)) {
    if (ranks_.empty()) {
      ranks_.resize(static_cast<std::size_t>(size()));
      std::iota(ranks_.begin(), ranks_.end(), 0);
    }
    detail::expect_equal("hierarchy", "the length of ranks", std::ssize(ranks_), size());
    detail::hints<C>::fail_together(within_, between_);
  }
  hierarchy(hierarchy&&) noexcept = default;
  hierarchy& operator=(hierarchy&&) = delete;
  ~hierarchy() = default;

  //! Rank and size of the communicator that it was made from.
  [[nodiscard]] int rank() const noexcept { return rank_of(node(), local_rank()); }
  [[nodiscard]] int size() const noexcept { return nodes() * ranks_per_node(); }
  [[nodiscard]] int node() const noexcept { return between_.rank(); }
  [[nodiscard]] int nodes() const noexcept { return between_.size(); }
  [[nodiscard]] int local_rank() const noexcept { return within_.rank(); }
  [[nodiscard]] int ranks_per_node() const noexcept { return within_.size(); }
  //! Requires node < nodes() and local_rank < ranks_per_node().
  [[nodiscard]] int rank_of(int node, int local_rank) const noexcept {
    int const index = node * ranks_per_node() + local_rank;
    return ranks_[static_cast<std::size_t>(index)];
  }

  [[nodiscard]] C& within_node() noexcept { return within_; }
  [[nodiscard]] C& between_nodes() noexcept { return between_; }

  //! Ends both communicators, if they have abort(): the peers get an error.
  void abort(std::string const& why) {
    if constexpr (requires { within_.abort(why); }) {
      within_.abort(why);
      between_.abort(why);
    }
  }

 private:
  std::shared_ptr<void> resources_;
  C within_, between_;
  std::vector<int> ranks_;
};

namespace detail {

//! Returns `whole` if it has a shard for each rank.
template <class C>
[[nodiscard]] layout for_job(hierarchy<C> const& ranks, layout whole) {
  expect_equal({"hierarchical_optimizer", ranks.rank(), ranks.size()}, "the number of shards",
               whole.shards(), ranks.size(), "a layout has one shard per rank of the job");
  return whole;
}

enum class level : bool { within_node, between_nodes };

//! Ends both levels, and throws the error of one of them with the job's rank numbers.
template <class C>
[[noreturn]] void fail_level(hierarchy<C>& ranks, level where, peer_error const& e) {
  bool const within = where == level::within_node;
  std::string text = within ? "within the node" : "between the nodes";
  int peer = e.peer();
  if (peer >= 0) {
    peer = within ? ranks.rank_of(ranks.node(), peer) : ranks.rank_of(peer, ranks.local_rank());
    text = "contact with rank " + std::to_string(peer) + " is lost " + text;
  }
  text +=
      std::string("; that level's communicator, which numbers its ranks from 0, says: ") + e.what();
  ranks.abort(text);
  throw peer_error("hierarchy", text, peer, ranks.rank(), ranks.size());
}

//! Returns f(), which communicates on one level. A failure ends both, so that it reaches all ranks
//! without further timeouts, and a peer_error gets the job's rank numbers. Calls may be nested.
template <class C, class F>
decltype(auto) on_level(hierarchy<C>& ranks, level where, F const& f) {
  try {
    return f();
  } catch (argument_error const&) {  // nothing has started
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

}  // namespace detail

//! Collective: every rank's host value, in rank order, such as a loss for the log. Allocates and
//! blocks. On CUDA it uses the scratch memory, and the optimizer's wait_for_masks() comes first.
//! Throws peer_error if a rank is lost.
template <transportable T, communicator C>
[[nodiscard]] std::vector<T> gather(typename C::context_type const& ctx, hierarchy<C>& ranks,
                                    T const& own) {
  detail::caller const who{"gather", ranks.rank(), ranks.size()};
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
