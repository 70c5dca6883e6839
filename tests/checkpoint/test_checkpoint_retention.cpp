// SPDX-License-Identifier: Apache-2.0

// These tests cover the decisions about checkpoints that need no files and no ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <initializer_list>
#include <map>
#include <random>
#include <set>
#include <string>
#include <vector>

#include <scape/detail/checkpoint/copy_pace.hpp>
#include <scape/detail/checkpoint/retention.hpp>

namespace scape::testing::retention {
namespace {

using detail::checkpoint_files;
using detail::checkpoints_to_try;
using detail::files_by_site;
using detail::next_run;
using detail::rival_run;
using detail::run_record;
using detail::run_records;
using rules = detail::retention;
using sets = std::vector<checkpoint_set>;

constexpr checkpoint_set saved(std::int64_t run, std::int64_t step, std::uint32_t id = 7) {
  return {run, step, id, 2};
}
checkpoint_files whole(sets const& all) {
  checkpoint_files files;
  for (auto const& set : all) detail::add_complete(files, set);
  return files;
}

run_records known(std::initializer_list<run_record> all) {
  run_records records;
  for (auto const& run : all) records[run.key()] = run;
  return records;
}

TEST_CASE("a load tries what the sites complete together") {
  files_by_site const sites{{0, {{saved(1, 1), {0, 1}}, {saved(1, 2), {0}}, {saved(1, 3), {0}}}},
                            {1, {{saved(1, 1), {0, 1}}, {saved(1, 2), {1}}, {saved(1, 3), {0}}}}};
  CHECK(checkpoints_to_try(sites, {}) == sets{saved(1, 2), saved(1, 1)});
  CHECK(checkpoints_to_try(sites, {}, 1) == sets{saved(1, 1)});
  CHECK(checkpoints_to_try({}, {}).empty());
}

TEST_CASE("the later run is newer within a folder, and the later step between folders") {
  auto const first = saved(1, 9), second = saved(2, 4);
  CHECK(checkpoints_to_try({{0, whole({first, second})}}, {}) == sets{second, first});
  CHECK(checkpoints_to_try({{0, whole({first})}, {1, whole({second})}}, {}) == sets{first, second});
}

TEST_CASE("a rollback and what leads to it come before any later step") {
  auto const kept = saved(1, 8), abandoned = saved(1, 10), apart = saved(5, 15, 9);
  files_by_site sites{{0, whole({kept, abandoned})}};
  CHECK(next_run(sites, {}, 7, abandoned, 99).rollbacks == 0);
  auto const records = known({next_run(sites, {}, 7, kept, 9), {5, 9, 0, abandoned}});
  sites[1] = whole({abandoned, apart});
  CHECK(checkpoints_to_try(sites, records) == sets{kept, apart, abandoned});
  detail::add_complete(sites[0], saved(2, 9));
  CHECK(checkpoints_to_try(sites, records).front() == saved(2, 9));
  detail::add_complete(sites[0], saved(3, 11));  // Its record is lost.
  CHECK(checkpoints_to_try(sites, records).front() == saved(3, 11));
}

TEST_CASE("a record's name is read back, and no other name is") {
  for (auto const& run : {run_record{1, 4'000'000'000}, run_record{3, 7, 2, saved(0, 80, 0)}}) {
    auto const name = detail::run_record_name(run);
    CHECK(detail::run_record_name(detail::parse_run_record(name).value_or(run_record{})) == name);
  }
  for (auto const* name :
       {"", "run-0-1.rollbacks-0", "run-1-1.rollbacks-0.tmp", "run-1-1.rollbacks--1",
        "run-1-1.rollbacks-9", "run-01-1.rollbacks-0", "run-2-1.rollbacks-0.after-run-1-1",
        "run-2-1.rollbacks-0.after-run-2-1.step-3", "run-9223372036854775807-1.rollbacks-0"})
    CHECK(!detail::parse_run_record(name));
}

TEST_CASE("what a run does not continue stays until it has saved, and is then set aside") {
  run_record const run{4, 7, 0, saved(2, 2)};
  auto const records = known({{2, 7, 0, saved(1, 1)}, run});
  sets const foreign{saved(1, 8), saved(2, 3), saved(3, 1)};
  files_by_site sites{{0, whole(foreign)}, {1, {}}};
  for (auto const& set : {saved(1, 1), saved(2, 2)}) detail::add_complete(sites[0], set);
  CHECK(rules(sites, records, run).foreign(0) == foreign);
  detail::add_complete(sites[1], saved(4, 9));
  CHECK(rules(sites, records, run).to_set_aside(0).empty());
  detail::add_complete(sites[0], saved(4, 9));
  CHECK(rules(sites, records, run).to_set_aside(0) == foreign);
  CHECK(rules(sites, records, run).to_delete(0, 0) == sets{saved(1, 1), saved(2, 2)});
}

TEST_CASE("an incomplete set is deleted only once its own training has reached its step") {
  auto const left = saved(1, 5);
  auto const fate = [&](run_record const& run, std::int64_t reached) -> std::string {
    files_by_site const sites{{0, {{left, {0}}, {saved(2, reached), {0, 1}}}}};
    auto const records = known({run});
    rules const chosen(sites, records, run);
    if (chosen.to_delete(0, 0) == sets{left}) return "deleted";
    return chosen.to_set_aside(0) == sets{left} ? "set aside" : "kept";
  };
  for (auto const& parent : {saved(1, 2), left}) {
    CHECK(fate({2, 7, 0, parent}, 4) == "kept");
    CHECK(fate({2, 7, 0, parent}, 5) == "deleted");
  }
  CHECK(fate({2, 7}, 9) == "set aside");
  CHECK(fate({2, 7, 1, saved(1, 2)}, 9) == "set aside");
}

TEST_CASE("a run that another has overtaken may not save, and leaves that one's files alone") {
  run_record const run{2, 7, 0, saved(1, 1)};
  auto const seen = whole({saved(1, 1)}), later = whole({saved(1, 1), saved(1, 2)});
  CHECK(!rival_run(seen, known({{1, 7}, run}), run, &seen));
  CHECK(!rival_run(later, known({run}), run));
  CHECK(rival_run(later, {}, run, &seen) == detail::run_key{1, 7});
  CHECK(rival_run(seen, known({run, {2, 9}}), run) == detail::run_key{2, 9});

  files_by_site const sites{
      {0, {{saved(2, 3), {0, 1}}, {saved(2, 1, 9), {0}}, {saved(3, 2), {0}}}}};
  auto const records = known({run, {2, 9, 0, saved(1, 1)}, {3, 7, 0, saved(1, 1)}});
  CHECK(rival_run(sites.at(0), {}, run));
  CHECK(rules(sites, records, run).to_delete(0, 0).empty());
  CHECK(rules(sites, records, run).to_set_aside(0).empty());
}

TEST_CASE("sites that part, meet and go back delete only what has led to a complete set") {
  for (unsigned seed = 0; seed < 30; ++seed) {
    std::mt19937 random(seed);
    std::map<int, checkpoint_files> folders;
    std::map<int, run_records> stored;
    std::map<checkpoint_set, std::set<checkpoint_set>> ancestors;
    std::int64_t latest_step = 0;
    for (std::uint32_t job = 1; job < 25; ++job) {
      files_by_site sites;
      run_records records;
      for (auto const present = 1 + random() % 7; int const site : {0, 1, 2}) {
        if ((present >> site & 1U) == 0) continue;
        if (random() % 12 == 0) folders[site] = {}, stored[site] = {};
        sites[site] = folders[site];
        records.insert(stored[site].begin(), stored[site].end());
      }
      auto const last = random() % 4 == 0 ? latest_step - 2 : detail::any_checkpoint_step;
      auto const order = checkpoints_to_try(sites, records, last);
      auto now = order.empty() ? checkpoint_set{} : order.front();
      auto const run = next_run(sites, records, job, now, last);
      records[run.key()] = run;
      for (auto saves = 1 + random() % 3; saves > 0; --saves) {
        auto const before = now;
        now = saved(run.number, latest_step = now.step + 1, job);
        (ancestors[now] = ancestors[before]).insert(before);
        for (auto& [site, files] : sites) detail::add_complete(files, now);
        rules const chosen(sites, records, run);
        for (auto const& [site, files] : sites) {
          auto& folder = folders[site] = files;
          for (auto const& set : chosen.to_delete(site, 1)) {
            CHECK(ancestors[now].contains(set));
            folder.erase(set);
          }
          for (auto const& set : chosen.to_set_aside(site)) {
            CHECK(!ancestors[now].contains(set));
            folder.erase(set);
          }
          CHECK(folder.size() <= 2);
          CHECK(checkpoints_to_try({{site, folder}}, stored[site] = records).front() == now);
        }
        for (auto& [site, files] : sites) files = folders[site];
      }
    }
  }
}

TEST_CASE("whatever writes and copies fail, every site keeps its newest set and stays bounded") {
  std::mt19937 random(3);  // NOLINT(bugprone-random-generator-seed): the test is repeatable
  run_record const run{1, 7};
  auto const records = known({run});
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
        for (auto const& set : rules(before, records, run).to_delete(site, keep, {&now, 1}))
          sites[site].erase(set);
        CHECK(std::ssize(sites[site]) <= 2 * (keep + 1) + 1);
        auto newest = detail::complete_sets(before.at(site));
        if (std::ssize(newest) > keep) newest.erase(newest.begin(), newest.end() - keep - 1);
        CHECK(std::ranges::includes(detail::complete_sets(sites[site]), newest));
      }
      CHECK(checkpoints_to_try(sites, {}).front() == checkpoints_to_try(before, {}).front());
    }
  }
}

TEST_CASE("a set that is being copied stays") {
  run_record const run{1, 7};
  auto const records = known({run});
  auto const copied = saved(1, 1);
  files_by_site const sites{{0, whole({copied, saved(1, 2), saved(1, 3)})}};
  CHECK(rules(sites, records, run).to_delete(0, 0, {&copied, 1}) == sets{saved(1, 2)});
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
