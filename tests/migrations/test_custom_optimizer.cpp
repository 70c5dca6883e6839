// SPDX-License-Identifier: Apache-2.0

//! @file
//! The folders that releases wrote for an optimizer class of the user's load whole.

#include <doctest/doctest.h>

#include <filesystem>
#include <fstream>
#include <istream>
#include <iterator>
#include <numeric>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/raises.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::custom {
namespace {

namespace fs = std::filesystem;

std::string rest_of(std::istream& in) { return {std::istreambuf_iterator<char>(in), {}}; }

//! One rank of an optimizer that is not scape's. Its state is a string.
struct custom_optimizer {
  int index = 0;
  layout shape{100, 2};
  std::string state = {};
  std::vector<float> weights = std::vector<float>(static_cast<std::size_t>(shape.size()));
  bool refuses = false;

  [[nodiscard]] layout const& parameters() const { return shape; }
  [[nodiscard]] int rank() const { return index; }
  void load(host_context const&, std::istream& in) {
    if (refuses) throw std::runtime_error("refused");
    state = rest_of(in);
  }
  void load(host_context const&, std::span<std::istream* const> files) {
    for (auto* const in : files) state += rest_of(*in);
  }
};

//! A copy of a fixture.
struct saved_folder {
  temporary_folder copy;
  checkpoint_directory folder{copy.path};

  explicit saved_folder(char const* name = "3fb2818/custom-optimizer") {
    fs::copy(fs::path(__FILE__).parent_path() / "../fixtures" / name, copy.path);
  }
  std::optional<checkpoint_set> load(custom_optimizer& o) { return folder.load({}, o, o.weights); }
  [[nodiscard]] auto files() const { return std::distance(fs::directory_iterator(copy.path), {}); }
};

constexpr checkpoint_set older{.step = 2, .ranks = 2}, newest{.step = 3, .ranks = 2};

TEST_CASE("a custom optimizer gets the weights, and its own state or that of all old ranks") {
  saved_folder saved;
  std::vector<float> weights(100);
  std::iota(weights.begin(), weights.end(), 3.0F);
  custom_optimizer first{0}, second{1}, alone{0, layout(100, 1)};
  for (auto* const o : {&first, &second, &alone}) {
    CHECK(saved.load(*o) == newest);
    CHECK(o->weights == weights);
  }
  CHECK(first.state == "rank 0 at 3;");
  CHECK(second.state == "rank 1 at 3;");
  CHECK(alone.state == "rank 0 at 3;rank 1 at 3;");
  CHECK(saved.files() == 4);
}

TEST_CASE("a custom optimizer reads the folders of c2d1980") {
  saved_folder saved("c2d1980/adams-lag0/folder");
  for (int const rank : {0, 1, 2}) {
    custom_optimizer o{rank, layout(200, 3)};
    REQUIRE(saved.load(o) == checkpoint_set{.step = 28, .ranks = 3});
    std::ifstream stream(fs::path(__FILE__).parent_path() / "../fixtures/c2d1980/adams-lag0" /
                         ("stream-" + std::to_string(rank)));
    CHECK((o.state == rest_of(stream)));
  }
}

TEST_CASE("a custom optimizer passes over an incomplete set, and an interrupted first save") {
  saved_folder saved;
  custom_optimizer o;
  fs::remove(saved.folder.path(newest, 1));
  CHECK(saved.load(o) == older);
  CHECK(o.state == "rank 0 at 2;");
  fs::remove(saved.folder.path(older, 1));
  CHECK(raises<checkpoint_error>([&] { saved.load(o); }, {"step-3.rank-1-of-2.scape' is missing"}));
  std::ofstream const marker(saved.copy.path / "first-save-in-progress");
  CHECK_FALSE(saved.load(o));
  CHECK_FALSE(checkpoint_directory(saved.copy.path / "missing").load({}, o, o.weights));
}

TEST_CASE("a failed load of a custom optimizer changes nothing") {
  saved_folder saved;
  custom_optimizer o;
  auto const load_fails = [&](char const* why) {
    return raises<checkpoint_error>([&] { saved.load(o); }, {why});
  };
  SUBCASE("the optimizer throws") {
    o.refuses = true;
    CHECK_THROWS_WITH(saved.load(o), "refused");
  }
  SUBCASE("corrupt weights") {
    auto const file = saved.folder.path(newest, 1);
    fs::permissions(file, fs::perms::owner_write, fs::perm_options::add);
    std::fstream(file).seekp(40).put('x');
    CHECK(load_fails("checksum"));
  }
  SUBCASE("a set of one of scape's optimizers") {
    auto const other = saved.folder.path({1, 9, 7, 1}, 0);
    std::ofstream const created(other);
    CHECK(load_fails("one of scape's optimizers"));
    CHECK(fs::remove(other));
  }
  SUBCASE("weights of another length") {
    CHECK(rejects([&] { saved.folder.load({}, o, {}); }, {"0, expected 100"}));
  }
  CHECK(o.weights == std::vector<float>(100));
  CHECK(o.state.empty());
  CHECK(saved.files() == 4);
}

}  // namespace
}  // namespace scape::testing::custom
