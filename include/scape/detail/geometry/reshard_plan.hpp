// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which elements of a state go from which old rank to which new one. Only arithmetic: whoever
//! executes a plan knows where the arrays are.
//!
//! A job has nodes, and each node has a rank for every part of the model. Without a hierarchy there
//! is one part, and every rank is a node. Ranks are numbered node by node.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include <scape/error.hpp>

namespace scape::detail {

//! The model's elements `begin` to `end`, which an array has from `at` on.
struct held_run {
  std::int64_t begin = 0, end = 0, at = 0;
  bool operator==(held_run const&) const = default;
};
//! What one array has, ascending in the model. In the array the runs may have any order.
using holding = std::vector<held_run>;

struct job_geometry {
  std::vector<holding> parts;  //!< by rank within the node: its residual and its masks
  std::vector<holding> owned;  //!< by rank: its moments, ages and rest of the weights

  [[nodiscard]] int ranks() const noexcept { return static_cast<int>(owned.size()); }
  [[nodiscard]] int ranks_per_node() const noexcept { return static_cast<int>(parts.size()); }
  [[nodiscard]] int nodes() const noexcept { return ranks() / ranks_per_node(); }
  [[nodiscard]] int node_of(int rank) const noexcept { return rank / ranks_per_node(); }
  [[nodiscard]] holding const& part_of(int rank) const noexcept {
    return parts[static_cast<std::size_t>(rank) % parts.size()];
  }
  [[nodiscard]] holding const& owned_by(int rank) const noexcept {
    return owned[static_cast<std::size_t>(rank)];
  }
};

//! How an array is spread over the old ranks and over the new ones.
enum class route : std::uint8_t {
  //! From each element's old owner to its new one.
  sharded,
  //! From part to part. A new node adds up the old nodes whose heir it is, in their order, each
  //! times residual_scale(). So an old element has one reader, and the nodes' mean stays.
  summed,
  //! From part to part, where all nodes have the same. One of the old nodes supplies it.
  replicated,
  //! From each element's old owner to all whose part has it, as for a sharded mean of residuals.
  gathered
};

struct reshard_run {
  int source = 0, target = 0;     //!< the old rank and the new one
  std::int64_t from = 0, to = 0;  //!< offsets in their arrays
  std::int64_t length = 0;
  bool operator==(reshard_run const&) const = default;

  //! What it has of `count` elements from its `first` on, which may be negative.
  [[nodiscard]] reshard_run cut(std::int64_t first, std::int64_t count) const noexcept {
    auto const begin = std::max<std::int64_t>(first, 0), end = std::min(first + count, length);
    return {source, target, from + begin, to + begin, std::max<std::int64_t>(end - begin, 0)};
  }
};

//! Runs are computed when they are asked for, in time linear in the two ranks' holdings. An element
//! that only one of the geometries has is in no run.
class reshard_plan {
 public:
  //! `lost` are old ranks that cannot be read. Only route::replicated can avoid them; the other
  //! routes' runs from them say what is lost. `heirs` has a new node for each old one; without it,
  //! of Q new nodes, node q gets q, q + Q, ... Throws argument_error for a malformed geometry.
  reshard_plan(job_geometry from, job_geometry to, std::vector<int> lost = {},
               std::vector<int> heirs = {})
      : from_(std::move(from)),
        to_(std::move(to)),
        lost_(std::move(lost)),
        heirs_(std::move(heirs)) {
    expect_valid(from_);
    expect_valid(to_);
    for (auto const rank : lost_)
      expect(rank >= 0 && rank < from_.ranks(), "reshard_plan", "a lost rank is no old rank");
  }

  [[nodiscard]] job_geometry const& from() const noexcept { return from_; }
  [[nodiscard]] job_geometry const& to() const noexcept { return to_; }
  [[nodiscard]] bool is_lost(int source) const noexcept {
    return std::find(lost_.begin(), lost_.end(), source) != lost_.end();
  }
  [[nodiscard]] int heir_of(int old_node) const noexcept {
    return heirs_.empty() ? old_node % to_.nodes() : heirs_[static_cast<std::size_t>(old_node)];
  }
  //! Whether no later old rank adds to the sums that `source` adds to.
  [[nodiscard]] bool is_last_term(int source) const noexcept {
    auto const heir = heir_of(from_.node_of(source)), count = from_.ranks_per_node();
    for (auto rank = source + count; rank < from_.ranks(); rank += count) {
      if (heir_of(from_.node_of(rank)) == heir && !is_lost(rank)) return false;
    }
    return true;
  }
  //! The factor of each term of a residual. `unit` converts between two values of beta1.
  [[nodiscard]] float residual_scale(float unit = 1) const noexcept {
    return unit * static_cast<float>(to_.nodes()) / static_cast<float>(from_.nodes());
  }
  //! The old rank from which `target` takes what `source` and its likes in the other nodes all
  //! have. It is lost only if all of them are.
  [[nodiscard]] int replica_for(int source, int target) const noexcept {
    auto const count = from_.ranks_per_node();
    auto rank = to_.node_of(target) % from_.nodes() * count + source % count;
    for (int tried = 0; tried < from_.nodes() && is_lost(rank); ++tried)
      rank = (rank + count) % from_.ranks();
    return rank;
  }

  //! Calls f(reshard_run) for what goes from one rank to another, in the model's order. Runs that
  //! continue each other in both arrays come as one.
  template <class F>
  void for_each_run(route how, int source, int target, F const& f) const {
    if (how == route::summed && heir_of(from_.node_of(source)) != to_.node_of(target)) return;
    if (how == route::replicated && replica_for(source, target) != source) return;
    bool const from_owner = how == route::sharded || how == route::gathered;
    std::span<held_run const> a = from_owner ? from_.owned_by(source) : from_.part_of(source);
    std::span<held_run const> b =
        how == route::sharded ? to_.owned_by(target) : to_.part_of(target);
    reshard_run run{source, target};
    while (!a.empty() && !b.empty()) {
      auto const first = std::max(a[0].begin, b[0].begin), last = std::min(a[0].end, b[0].end);
      if (first < last) {
        auto const from = a[0].at + first - a[0].begin, to = b[0].at + first - b[0].begin;
        if (from != run.from + run.length || to != run.to + run.length) {
          if (run.length > 0) f(run);
          run = {source, target, from, to};
        }
        run.length += last - first;
      }
      auto& done = a[0].end <= b[0].end ? a : b;
      done = done.subspan(1);
    }
    if (run.length > 0) f(run);
  }
  //! The same for all that a new rank takes, by ascending source.
  template <class F>
  void for_each_run_to(route how, int target, F const& f) const {
    for (int source = 0; source < from_.ranks(); ++source) for_each_run(how, source, target, f);
  }
  //! The same for all that an old rank gives, by ascending target.
  template <class F>
  void for_each_run_from(route how, int source, F const& f) const {
    for (int target = 0; target < to_.ranks(); ++target) for_each_run(how, source, target, f);
  }
  //! How many elements go from one rank to another.
  [[nodiscard]] std::int64_t count(route how, int source, int target) const {
    std::int64_t total = 0;
    for_each_run(how, source, target, [&](reshard_run const& run) { total += run.length; });
    return total;
  }

 private:
  static void expect_valid(job_geometry const& job) {
    expect(!job.parts.empty() && !job.owned.empty() && job.owned.size() % job.parts.size() == 0,
           "reshard_plan", "a geometry needs a whole number of nodes, and at least one");
    for (auto const& runs : job.parts) expect_ascending(runs);
    for (auto const& runs : job.owned) expect_ascending(runs);
  }
  static void expect_ascending(holding const& runs) {
    std::int64_t reached = 0;
    for (auto const& run : runs) {
      expect(run.begin >= reached && run.end >= run.begin && run.at >= 0, "reshard_plan",
             "an array's runs must ascend in the model without overlap, and be at offsets >= 0");
      reached = run.end;
    }
  }

  job_geometry from_, to_;
  std::vector<int> lost_, heirs_;
};

}  // namespace scape::detail
