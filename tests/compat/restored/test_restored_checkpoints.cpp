// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cstdint>
#include <filesystem>
#include <fstream>
#include <istream>
#include <iterator>
#include <optional>
#include <ostream>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/raises.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::restored {
namespace {

namespace fs = std::filesystem;

std::string rest_of(std::istream& in) { return {std::istreambuf_iterator<char>(in), {}}; }
std::string bytes_of(fs::path const& file) {
  std::ifstream in(file, std::ios::binary);
  return rest_of(in);
}
void touch(fs::path const& file) { std::ofstream const created(file); }
std::vector<std::int64_t> steps_in(fs::path const& folder) {
  std::vector<std::int64_t> steps;
  for (auto const& set : checkpoint_directory(folder).sets()) steps.push_back(set.step);
  return steps;
}

//! One rank of an optimizer that is not scape's. Its state is a string.
struct custom_optimizer {
  int index = 0;
  layout shape;
  std::int64_t step = 0;
  std::string state = "state " + std::to_string(index);
  std::vector<float> weights = std::vector<float>(200);
  bool refuses = false;

  [[nodiscard]] layout const& parameters() const { return shape; }
  [[nodiscard]] int rank() const { return index; }
  [[nodiscard]] std::int64_t steps() const { return step; }
  void save(host_context const&, std::ostream& out) const {
    out << state;
    if (refuses) throw std::runtime_error("refused");
  }
  void load(host_context const&, std::istream& in) {
    if (refuses) throw std::runtime_error("refused");
    state = rest_of(in);
  }
  void load(host_context const&, std::span<std::istream* const> files) {
    state.clear();
    for (auto* const in : files) state += rest_of(*in);
  }
};

custom_optimizer rank_of(int rank, int ranks) { return {rank, layout(200, ranks)}; }
void save(fs::path const& folder, custom_optimizer o, std::int64_t step) {
  o.step = step;
  o.weights.assign(200, static_cast<float>(step));
  checkpoint_directory(folder).save({}, o, o.weights);
}
void save_both(fs::path const& folder, std::int64_t step) {
  for (int const rank : {0, 1}) save(folder, rank_of(rank, 2), step);
}
std::optional<checkpoint_set> load(fs::path const& folder, custom_optimizer& o) {
  return checkpoint_directory(folder).load({}, o, o.weights);
}

TEST_CASE("a set written {step, ranks} stands for the sets of that step and size") {
  checkpoint_set const pair{6, 3}, format2{.step = 6, .ranks = 3}, saved{2, 6, 77, 3};
  CHECK(pair == saved);
  CHECK(format2 == pair);
  CHECK(format2 != saved);
  CHECK(saved != checkpoint_set{6, 2});
  CHECK(saved != checkpoint_set{2, 6});
  CHECK(saved != checkpoint_set{});

  temporary_folder const place;
  checkpoint_directory const folder(place.path);
  CHECK(folder.path(pair, 1) == folder.path(format2, 1));
  touch(folder.path({3, 6, 5, 3}, 0));
  CHECK(folder.path(pair, 1) == folder.path({3, 6, 5, 3}, 1));
  for (int const rank : {0, 1, 2}) touch(folder.path(saved, rank));
  CHECK(folder.path(pair, 1) == folder.path(saved, 1));
  CHECK(folder.path(format2, 1).filename() == "step-6.rank-1-of-3.scape");
}

TEST_CASE("a custom optimizer reads and writes the files of release 0.2a byte for byte") {
  auto const released =
      fs::path(__FILE__).parent_path() / "../../fixtures/c2d1980/adams-lag0/folder";
  temporary_folder const from, to;
  fs::copy(released, from.path);
  for (int const rank : {0, 1, 2}) {
    auto o = rank_of(rank, 3);
    REQUIRE(load(from.path, o) == checkpoint_set{28, 3});
    o.step = 28;
    checkpoint_directory(to.path).save({}, o, o.weights);
    auto const name = checkpoint_directory(to.path).path({28, 3}, rank);
    CHECK(bytes_of(name) == bytes_of(released / name.filename()));
  }
}

TEST_CASE("ranks of a custom optimizer save and load without waiting for each other") {
  temporary_folder const place;
  for (int const step : {1, 2, 3}) save_both(place.path, step);
  CHECK(steps_in(place.path) == std::vector<std::int64_t>{2, 3});
  CHECK(std::distance(fs::directory_iterator(place.path), {}) == 4);
  for (int const step : {4, 5, 6}) save(place.path, rank_of(0, 2), step);
  CHECK(steps_in(place.path) == std::vector<std::int64_t>{3});

  auto alone = rank_of(0, 1), second = rank_of(1, 2);
  CHECK(load(place.path, second) == checkpoint_set{3, 2});
  CHECK(second.state == "state 1");
  CHECK(load(place.path, alone) == checkpoint_set{3, 2});
  CHECK(alone.state == "state 0state 1");
  CHECK(alone.weights == std::vector<float>(200, 3));
  save(place.path, second, 4);  // does not complete the earlier training's set
  CHECK(steps_in(place.path) == std::vector<std::int64_t>{3});
}

TEST_CASE("failures of a custom optimizer's folder change nothing") {
  temporary_folder const place;
  auto o = rank_of(0, 2);
  auto const load_fails = [&](char const* why) {
    return raises<checkpoint_error>([&] { load(place.path, o); }, {why});
  };
  save_both(place.path, 5);
  auto const file = checkpoint_directory(place.path).path({5, 2}, 1);
  SUBCASE("a later set") {
    CHECK(raises<checkpoint_error>([&] { save(place.path, o, 4); }, {"a later set, of step 5"}));
  }
  SUBCASE("the optimizer throws") {
    o.refuses = true;
    CHECK_THROWS_WITH(load(place.path, o), "refused");
    CHECK_THROWS_WITH(save(place.path, o, 6), "refused");
  }
  SUBCASE("corrupt weights") {
    std::fstream(file).seekp(40).put('x');
    CHECK(load_fails("checksum"));
  }
  SUBCASE("a lost file") {
    fs::rename(file, place.path / "elsewhere");
    CHECK(load_fails("step-5.rank-1-of-2.scape' is missing"));
  }
  SUBCASE("a set of one of scape's optimizers") {
    auto const other = checkpoint_directory(place.path).path({1, 9, 7, 1}, 0);
    touch(other);
    CHECK(load_fails("one of scape's optimizers"));
    CHECK(raises<checkpoint_error>([&] { save(place.path, o, 10); }, {"another folder"}));
    CHECK(fs::remove(other));
  }
  SUBCASE("weights of another length") {
    CHECK(rejects([&] { checkpoint_directory(place.path).load({}, o, {}); }, {"0, expected 200"}));
  }
  CHECK(o.weights == std::vector<float>(200));
  CHECK(std::distance(fs::directory_iterator(place.path), {}) == 2);
}

TEST_CASE("a custom optimizer starts anew after an interrupted first save") {
  temporary_folder const place;
  auto first = rank_of(0, 2);
  CHECK_FALSE(load(place.path, first));
  save(place.path, first, 1);
  CHECK_FALSE(load(place.path, first));
  save(place.path, rank_of(1, 2), 1);
  CHECK(steps_in(place.path).empty());
}

}  // namespace
}  // namespace scape::testing::restored
