// SPDX-License-Identifier: Apache-2.0

// These tests cover the decisions about checkpoints that need no files and no ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <random>
#include <vector>

#include <scape/detail/checkpoint/copy_pace.hpp>
#include <scape/detail/checkpoint/retention.hpp>

namespace scape::testing::retention {
namespace {

using detail::checkpoint_files;
using detail::checkpoints_to_delete;
using detail::checkpoints_to_set_aside;
using detail::checkpoints_to_try;
using detail::files_by_site;
using sets = std::vector<checkpoint_set>;

constexpr checkpoint_set saved(std::int64_t run, std::int64_t step, std::uint32_t id = 7) {
  return {run, step, id, 2};
}
checkpoint_files whole(sets const& all) {
  checkpoint_files files;
  for (auto const& set : all) detail::add_complete(files, set);
  return files;
}

TEST_CASE("a load tries what the sites complete together") {
  files_by_site const sites{{0, {{saved(1, 1), {0, 1}}, {saved(1, 2), {0}}, {saved(1, 3), {0}}}},
                            {1, {{saved(1, 1), {0, 1}}, {saved(1, 2), {1}}, {saved(1, 3), {0}}}}};
  CHECK(checkpoints_to_try(sites) == sets{saved(1, 2), saved(1, 1)});
  CHECK(checkpoints_to_try(sites, 1) == sets{saved(1, 1)});
  CHECK(checkpoints_to_try({}).empty());
}

TEST_CASE("the later run is newer within a folder, and the later step between folders") {
  auto const first = saved(1, 9), second = saved(2, 4);
  CHECK(checkpoints_to_try({{0, whole({first, second})}}) == sets{second, first});
  CHECK(checkpoints_to_try({{0, whole({first})}, {1, whole({second})}}) == sets{first, second});
}

TEST_CASE("newer sets are set aside, but not predecessors or the remains of a killed save") {
  files_by_site sites{
      {0, whole({saved(1, 1), saved(1, 8), saved(2, 2), saved(2, 3), saved(3, 1)})}};
  sites[0][saved(2, 4)] = {1};
  CHECK(checkpoints_to_set_aside(sites, 0, saved(2, 2)) ==
        sets{saved(1, 8), saved(2, 3), saved(3, 1)});
}

TEST_CASE("a site that has missed the loaded run sets aside what is not known to precede it") {
  auto const loaded = saved(3, 10), common = saved(1, 2), apart = saved(2, 6, 8);
  files_by_site sites{{0, whole({loaded})}, {2, whole({common, apart})}};
  CHECK(checkpoints_to_set_aside(sites, 2, loaded) == sets{common, apart});
  sites[0].try_emplace(common);  // Site 0 has once resumed from it.
  CHECK(checkpoints_to_set_aside(sites, 2, loaded) == sets{apart});
  CHECK(checkpoints_to_set_aside(sites, 0, loaded).empty());
  detail::add_complete(sites[2], saved(1, 3));
  CHECK(checkpoints_to_set_aside(sites, 2, loaded) == sets{saved(1, 3), apart});
}

TEST_CASE("a run does not delete what another run is writing") {
  auto const theirs = saved(1, 5, 9), left = saved(1, 4, 9);
  detail::checkpoint_run const run{.number = 2, .id = 7, .seen = {{theirs, {0}}, {left, {0}}}};
  auto folder = whole({theirs, saved(2, 1), saved(2, 2), saved(2, 3)});
  folder[left] = folder[saved(1, 6, 9)] = {0};
  CHECK(checkpoints_to_delete({{0, folder}}, 0, run, 1) == sets{left, saved(2, 1)});
}

TEST_CASE("whatever writes and copies fail, every site keeps its newest set and stays bounded") {
  std::mt19937 random(3);  // NOLINT(bugprone-random-generator-seed): the test is repeatable
  detail::checkpoint_run const run{.number = 1, .id = 7};
  for (int const keep : {0, 1, 2}) {
    files_by_site sites{{0, {}}, {1, {}}};
    unsigned faults = 0;  // Its bits are two sites' writes and two sites' copies.
    for (std::int64_t step = 1; step <= 400; ++step) {
      if (step % 10 == 0) faults = random() % 16;
      auto const now = saved(1, step);
      for (int const site : {0, 1}) {
        if ((faults >> site & 1U) != 0) continue;
        sites[site][now].insert(site);
        if ((faults >> (3 - site) & 1U) == 0) sites[1 - site][now].insert(site);
      }
      auto const before = sites;
      for (int const site : {0, 1}) {
        for (auto const& set : checkpoints_to_delete(before, site, run, keep, {&now, 1}))
          sites[site].erase(set);
        CHECK(std::ssize(sites[site]) <= 2 * (keep + 1) + 1);
        auto newest = detail::complete_sets(before.at(site));
        if (std::ssize(newest) > keep) newest.erase(newest.begin(), newest.end() - keep - 1);
        CHECK(std::ranges::includes(detail::complete_sets(sites[site]), newest));
      }
      CHECK(checkpoints_to_try(sites).front() == checkpoints_to_try(before).front());
    }
  }
}

TEST_CASE("a set that is being copied stays") {
  detail::checkpoint_run const run{.number = 1, .id = 7};
  auto const copied = saved(1, 1);
  files_by_site const sites{{0, whole({copied, saved(1, 2), saved(1, 3)})}};
  CHECK(checkpoints_to_delete(sites, 0, run, 0, {&copied, 1}) == sets{saved(1, 2)});
}

TEST_CASE("the stages of a copy stay short on any link, and fill a fast one") {
  using seconds = std::chrono::duration<double>;
  for (double const bytes_per_second : {4e4, 1e6, 1e9}) {
    for (double const latency : {0.001, 0.1, 1.5}) {
      detail::copy_pace pace;
      double took = 0;
      for (int stage = 0; stage < 40; ++stage) {
        took = latency + static_cast<double>(pace.bytes()) / bytes_per_second;
        CHECK(took < 7);
        pace.record(std::chrono::duration_cast<detail::copy_pace::duration>(seconds(took)));
      }
      CHECK(took > 1.5 * latency);
    }
  }
}

}  // namespace
}  // namespace scape::testing::retention
