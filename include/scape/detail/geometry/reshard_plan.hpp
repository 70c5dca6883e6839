// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Computes which elements of the optimizer state move from which old rank to which new rank. A
//! plan holds only index arithmetic; the code that executes it supplies the arrays and moves the
//! data.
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

//! Says that an array stores the model's elements [begin, end), starting at its offset `at`.
struct held_run {
  std::int64_t begin = 0, end = 0, at = 0;
  bool operator==(held_run const&) const = default;
};
//! The ranges of the model that one array stores, sorted by their position in the model. The array
//! may store them in any order.
using holding = std::vector<held_run>;

struct job_geometry {
  //! For each local rank, the elements that its residual and masks cover.
  std::vector<holding> parts;
  //! For each rank, the elements whose moments, staleness and weight quantization error it stores.
  std::vector<holding> owned;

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
  //! Each element moves from its old owner to its new owner.
  sharded,
  //! Used for error-feedback residuals. Each old node is assigned to one new node, its heir, which
  //! sums the arrays of its old nodes in order, each multiplied by residual_scale(). Every old
  //! element is thus read once, and the mean over the nodes is preserved.
  summed,
  //! Used for arrays that are identical on all nodes. Each new rank copies from one of the old
  //! nodes.
  replicated,
  //! Each element goes from its old owner to every new rank whose node part contains it. A mean
  //! residual that was saved in shards is restored this way.
  gathered
};

struct reshard_run {
  int source = 0, target = 0;     //!< the old rank that sends, and the new rank that receives
  std::int64_t from = 0, to = 0;  //!< offsets in the source's and the target's array
  std::int64_t length = 0;
  bool operator==(reshard_run const&) const = default;

  //! Returns the part of this run that lies in [first, first + count), counted from the run's
  //! start. `first` may be negative.
  [[nodiscard]] reshard_run cut(std::int64_t first, std::int64_t count) const noexcept {
    auto const begin = std::max<std::int64_t>(first, 0), end = std::min(first + count, length);
    return {source, target, from + begin, to + begin, std::max<std::int64_t>(end - begin, 0)};
  }
};

//! Lists the contiguous copies (runs) that move state from an old job to a new one. The runs
//! between two ranks are computed on demand, in time linear in the number of ranges that they hold.
//! An element that exists in only one of the two jobs is not moved.
class reshard_plan {
 public:
  //! `lost` lists the old ranks whose state cannot be read. route::replicated reads another node's
  //! copy instead; the other routes still list runs from lost ranks, which tell the caller what is
  //! missing. heirs[p] is the new node that inherits the residual of old node p, and defaults to p
  //! modulo the number of new nodes. Throws argument_error for a malformed geometry.
  reshard_plan(job_geometry from, job_geometry to, std::vector<int> lost = {},
               std::vector<int> heirs = {})
      : from_(std::move(from)),
        to_(std::move(to)),
        lost_(std::move(lost)),
        heirs_(std::move(heirs)) {
    expect_valid(from_);
    expect_valid(to_);
    for (auto const rank : lost_) {
      expect(rank >= 0 && rank < from_.ranks(), "reshard_plan",
             "a lost rank is not in the old job");
    }
  }

  [[nodiscard]] job_geometry const& from() const noexcept { return from_; }
  [[nodiscard]] job_geometry const& to() const noexcept { return to_; }
  [[nodiscard]] bool is_lost(int source) const noexcept {
    return std::find(lost_.begin(), lost_.end(), source) != lost_.end();
  }
  [[nodiscard]] int heir_of(int old_node) const noexcept {
    return heirs_.empty() ? old_node % to_.nodes() : heirs_[static_cast<std::size_t>(old_node)];
  }
  //! Returns whether `source` is the last surviving old rank that contributes to its sums under
  //! route::summed.
  [[nodiscard]] bool is_last_term(int source) const noexcept {
    auto const heir = heir_of(from_.node_of(source)), count = from_.ranks_per_node();
    for (auto rank = source + count; rank < from_.ranks(); rank += count) {
      if (heir_of(from_.node_of(rank)) == heir && !is_lost(rank)) return false;
    }
    return true;
  }
  //! Returns the factor by which each old residual is scaled, so that the mean over the nodes is
  //! preserved. `unit` is an extra factor that compensates for a change of beta1.
  [[nodiscard]] float residual_scale(float unit = 1) const noexcept {
    return unit * static_cast<float>(to_.nodes()) / static_cast<float>(from_.nodes());
  }
  //! Chooses the old rank from which `target` reads replicated data, among those with the same
  //! local rank as `source`. The result is a lost rank only if all of those are lost.
  [[nodiscard]] int replica_for(int source, int target) const noexcept {
    auto const count = from_.ranks_per_node();
    auto rank = to_.node_of(target) % from_.nodes() * count + source % count;
    for (int tried = 0; tried < from_.nodes() && is_lost(rank); ++tried)
      rank = (rank + count) % from_.ranks();
    return rank;
  }

  //! Calls f(reshard_run) for each copy from old rank `source` to new rank `target`, in the model's
  //! order. Runs that are adjacent in both arrays are merged.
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
  //! Calls f(reshard_run) for each copy that the new rank `target` receives, by ascending source.
  template <class F>
  void for_each_run_to(route how, int target, F const& f) const {
    for (int source = 0; source < from_.ranks(); ++source) for_each_run(how, source, target, f);
  }
  //! Calls f(reshard_run) for each copy that the old rank `source` sends, by ascending target.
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
