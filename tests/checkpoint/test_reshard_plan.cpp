// SPDX-License-Identifier: Apache-2.0
// The plan of a resharding, element by element.
#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include <scape/detail/geometry/reshard_plan.hpp>

namespace scape::testing::plan_of_resharding {
namespace {

using detail::holding;
using detail::job_geometry;
using detail::reshard_plan;
using detail::reshard_run;
using detail::route;
using numbers = std::vector<std::int64_t>;

constexpr std::int64_t n = 211;

std::size_t index(std::int64_t i) { return static_cast<std::size_t>(i); }

//! Which of the model's elements each place of an array has.
numbers elements(holding const& runs) {
  std::int64_t length = 0;
  for (auto const& run : runs) length += run.end - run.begin;
  numbers result(index(length));
  for (auto const& run : runs) {
    for (auto i = run.begin; i < run.end; ++i) result[index(run.at + i - run.begin)] = i;
  }
  return result;
}

//! Deals pieces of `piece` elements to the parts and nodes in turn. `reversed` arrays begin with
//! their last piece.
job_geometry dealt(int nodes, int parts, std::int64_t piece, bool reversed = false) {
  job_geometry job{std::vector<holding>(index(parts)),
                   std::vector<holding>(index(nodes) * index(parts))};
  for (std::int64_t i = 0; i * piece < n; ++i) {
    detail::held_run const run{i * piece, std::min(n, (i + 1) * piece)};
    job.parts[index(i % parts)].push_back(run);
    job.owned[index(i % job.ranks())].push_back(run);
  }
  for (auto* arrays : {&job.parts, &job.owned}) {
    for (auto& runs : *arrays) {
      std::int64_t at = 0;
      for (std::size_t i = 0; i < runs.size(); ++i) {
        auto& run = runs[reversed ? runs.size() - 1 - i : i];
        run.at = std::exchange(at, at + run.end - run.begin);
      }
    }
  }
  return job;
}

//! For each place of a new rank's array, the old nodes that supply it, in order.
std::vector<numbers> suppliers(reshard_plan const& plan, route how, int target) {
  auto const here =
      elements(how == route::sharded ? plan.to().owned_by(target) : plan.to().part_of(target));
  std::vector<numbers> result(here.size());
  plan.for_each_run_to(how, target, [&](reshard_run const& run) {
    bool const owner = how == route::sharded || how == route::gathered;
    auto const there =
        elements(owner ? plan.from().owned_by(run.source) : plan.from().part_of(run.source));
    for (std::int64_t i = 0; i < run.length; ++i) {
      REQUIRE(there.at(index(run.from + i)) == here.at(index(run.to + i)));
      result[index(run.to + i)].push_back(plan.from().node_of(run.source));
    }
  });
  return result;
}

TEST_CASE("a plan brings each element to its place, and gives each old residual one reader") {
  std::vector const jobs = {dealt(1, 1, n), dealt(8, 1, 27), dealt(3, 2, 5, true), dealt(6, 3, 16)};
  for (auto const& from : jobs) {
    for (auto const& to : jobs) {
      reshard_plan const plan(from, to);
      for (int target = 0; target < to.ranks(); ++target) {
        numbers summed;
        for (auto node = to.node_of(target); node < from.nodes(); node += to.nodes())
          summed.push_back(node);
        for (auto const& nodes : suppliers(plan, route::summed, target)) REQUIRE(nodes == summed);
        for (auto const how : {route::sharded, route::replicated, route::gathered}) {
          for (auto const& nodes : suppliers(plan, how, target)) REQUIRE(nodes.size() == 1);
        }
      }
      for (int source = 0; source < from.ranks(); ++source) {
        std::int64_t read = 0;
        plan.for_each_run_from(route::summed, source, [&](auto const& r) { read += r.length; });
        CHECK(read == std::ssize(elements(from.part_of(source))));
      }
    }
  }
}

TEST_CASE("a plan joins runs that continue each other") {
  std::vector<reshard_run> runs;
  reshard_plan const plan(dealt(4, 1, 7), dealt(3, 1, 11));
  plan.for_each_run_to(route::summed, 0, [&](auto const& run) { runs.push_back(run); });
  CHECK(runs == std::vector<reshard_run>{{0, 0, 0, 0, n}, {3, 0, 0, 0, n}});
  CHECK(plan.residual_scale() == 0.75F);
}

TEST_CASE("a plan takes what is replicated from a rank that is not lost") {
  reshard_plan const plan(dealt(3, 2, 5), dealt(3, 1, 9), {2, 3, 4, 5});
  for (auto const& nodes : suppliers(plan, route::replicated, 1)) CHECK(nodes == numbers{0});
  CHECK(reshard_plan(dealt(2, 1, 5), dealt(1, 1, 5), {0, 1}).replica_for(1, 0) == 0);
}

TEST_CASE("a plan refuses a malformed geometry") {
  auto const good = dealt(2, 2, 5);
  auto ragged = good, overlapping = good;
  ragged.owned.pop_back();
  overlapping.parts[0][1].begin = 4;
  for (auto const& bad : {job_geometry{}, ragged, overlapping})
    CHECK_THROWS_AS(reshard_plan(good, bad), argument_error);
  CHECK_THROWS_AS(reshard_plan(good, good, {4}), argument_error);
}

}  // namespace
}  // namespace scape::testing::plan_of_resharding
