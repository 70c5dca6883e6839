// SPDX-License-Identifier: Apache-2.0
// The optimizers refuse what docs/combinations.md lists, and train with every other pair.
#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <map>
#include <set>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include <scape/hierarchy/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/optim/published_adams.hpp>

#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::combinations {
namespace {

using features = std::set<std::string>;  // by their names in the table

struct refusal {
  std::string option, relation, other;
  [[nodiscard]] std::string text() const { return option + " " + relation + " " + other; }
};

std::string read_source(std::string const& path) {
  std::ostringstream text;
  text << std::ifstream(std::filesystem::path(__FILE__).parent_path() / "../.." / path).rdbuf();
  return text.str();
}

//! The entries that are not blank, trimmed.
std::vector<std::string> split(std::string const& text, char separator) {
  std::vector<std::string> entries;
  std::istringstream in(text);
  for (std::string entry; std::getline(in >> std::ws, entry, separator);) {
    if (!entry.empty()) entries.push_back(entry.substr(0, entry.find_last_not_of(' ') + 1));
  }
  return entries;
}

//! One refusal for each pair of entries in the rows for C++.
std::vector<refusal> read_table() {
  auto page = read_source("docs/combinations.md");
  std::erase(page, '`');
  std::vector<refusal> table;
  for (auto const& line : split(page, '\n')) {
    auto const cells = split(line, '|');
    if (cells.size() != 4 || cells[0].find("C++") == std::string::npos) continue;
    auto const space = cells[2].find(' ');
    for (auto const& option : split(cells[1], ',')) {
      for (auto const& other : split(cells[2].substr(space + 1), ','))
        table.push_back({option, cells[2].substr(0, space), other});
    }
  }
  return table;
}

sparse_optimizer_options options_with(features const& f) {
  sparse_optimizer_options o{.ramp_steps = f.contains("a sparsity warm-up") ? 2 : 0};
  if (f.contains("density=0")) o.density = 0;
  if (f.contains("lag=0")) o.lag = 0;
  if (f.contains("lag>1")) o.lag = 2;
  if (f.contains("buckets")) o.buckets = 2;
  if (f.contains("a bfloat16 residual")) o.residual_format = wire::bfloat16;
  if (f.contains("delay")) o.delay = 1;
  if (f.contains("delay_start")) o.delay_start = 2;
  if (f.contains("damping")) o.damping = 2;
  if (f.contains("least_density")) o.least_density = 0.05;
  o.overlap_forward = f.contains("overlap_forward");
  o.statistics = f.contains("statistics");
  o.check_agreement = f.contains("check_agreement");
  o.register_memory = f.contains("register_memory");
  if (f.contains("all others")) {  // which the table never names
    o.max_norm = 1;
    o.format = wire::float32;
    o.skip_nonfinite = o.bias_correction = false;
    o.master_weights = o.offload_residual = true;
    o.chunks = 2;
    o.nan = nan_policy::last;
    o.ramp_power = 0.5;
  }
  return o;
}

constexpr std::int64_t length = 1024;

layout layout_with(features const& f, int ranks) {
  parameter_span const all{.name = "all",
                           .length = length,
                           .lr_scale = f.contains("lr_scale") ? 0.5F : 1,
                           .decay_scale = f.contains("decay_scale") ? 0.5F : 1,
                           .columns = 32};
  return {length, ranks, {all}, {.block_length = f.contains("all others") ? 8 : 1}};
}

template <class Optimizer>
void take_step(Optimizer& opt, features const& f, std::vector<float>& weights,
               std::vector<float> const& gradient) {
  bool const by_tensor =
      f.contains("add_gradient") || (f.contains("buckets") && !f.contains("step"));
  auto const& ctx = opt.context();
  opt.set_arguments({.lr = 0.01F, .weight_decay = 0.1F});
  if (by_tensor) opt.add_gradient(0, gradient);
  if (!f.contains("a step in parts")) {
    by_tensor ? opt.finish_step(weights) : opt.step(weights, gradient);
  } else if constexpr (requires { opt.reduce(ctx); }) {
    if (!by_tensor) opt.check(ctx, weights, gradient);
    by_tensor ? opt.reduce(ctx) : opt.reduce(ctx, gradient);
    by_tensor ? opt.update(ctx, weights) : opt.update(ctx, weights, gradient);
  }
}

template <class Rule, class Ranks>
std::vector<float> train_on(Ranks& ranks, features const& f) {
  std::array const scalars{rule_scalars(0.8F, 0.9F, 1e-6F)};
  std::vector<float> weights(length, 1);
  auto opt = make_optimizer<Rule>(ranks, layout_with(f, ranks.size()), options_with(f));
  if constexpr (requires { opt.use_group_scalars(scalars); }) {
    if (f.contains("use_group_scalars")) opt.use_group_scalars(scalars);
  }
  for (int t = 0; t < 4; ++t)
    take_step(opt, f, weights, normal_gradient(1, ranks.rank(), t, length));
  opt.deliver(weights);
  CHECK(opt.report().step == 3);
  return weights;
}

template <class Rule>
std::vector<float> train_with(thread_communicator& comm, features const& f) {
  if (!f.contains("hierarchical_optimizer")) return train_on<Rule>(comm, f);
  auto nodes = make_hierarchy(comm, 2);
  return train_on<Rule>(nodes, f);
}

std::vector<float> train(thread_communicator& comm, features const& f) {
  if (f.contains("a rule without bounded staleness")) return train_with<published_adams>(comm, f);
  return train_with<adamw>(comm, f);
}

TEST_CASE("every row of the table of combinations is refused") {
  struct expectation {
    std::string message;
    char const* test = nullptr;  // the file that checks it, where this program cannot
  };
  std::map<std::string, expectation> const cases{
      {"a bfloat16 residual without buckets", {"a bfloat16 residual needs buckets"}},
      {"overlap_forward without buckets", {"overlap_forward needs buckets"}},
      {"add_gradient without buckets", {"this needs options.buckets"}},
      {"buckets with lag=0", {"buckets need a lag of 1 or more"}},
      {"buckets with check_agreement", {"check_agreement does not work with buckets"}},
      {"buckets with a rule without bounded staleness", {"buckets need a rule"}},
      {"delay with a rule without bounded staleness", {"delay needs a rule"}},
      {"delay with lag=0", {"delay needs a lag of 1"}},
      {"delay with lag>1", {"delay needs a lag of 1"}},
      {"delay with statistics", {"do not work with delay"}},
      {"delay with check_agreement", {"do not work with delay"}},
      {"delay with a step in parts", {"with delay the update runs beside"}},
      {"delay with use_group_scalars", {"with delay the update runs beside"}},
      {"delay with CUDA graphs", {"cannot be captured", "tests/nccl/test_sparse_delay.cu"}},
      {"damping with CUDA graphs", {"cannot be captured", "tests/nccl/test_sparse_damping.cu"}},
      {"delay_start without delay", {"delay_start needs delay"}},
      {"least_density without damping", {"least_density needs damping"}},
      {"least_density with lag=0", {"least_density needs damping and a lag of 1"}},
      {"least_density with lag>1", {"least_density needs damping and a lag of 1"}},
      {"least_density with density=0", {"expected 0 to density"}},
      {"use_group_scalars with lr_scale", {"lr_scale"}},
      {"use_group_scalars with decay_scale", {"decay_scale"}},
      {"density=0 with a sparsity warm-up", {"cannot end at density 0"}},
      {"check_agreement with CUDA", {"check_agreement", "tests/nccl/test_sparse_optimizer.cu"}},
      {"register_memory without NCCL", {"register_memory needs an nccl_communicator"}}};
  auto const table = read_table();
  CHECK(table.size() == cases.size());
  for (auto const& row : table) {
    INFO(row.text());
    REQUIRE(cases.contains(row.text()));
    auto const& expected = cases.at(row.text());
    if (expected.test != nullptr) {
      CHECK(read_source(expected.test).find('"' + expected.message + '"') != std::string::npos);
      continue;
    }
    features const f{row.option, row.relation == "with" ? row.other : row.option};
    auto const run = [&](thread_communicator& comm) { train(comm, f); };
    CHECK(rejects([&] { thread_backend::ranks(1, run); }, {expected.message}));
  }
}

//! Each pair and each single feature, with the prerequisites that the table names.
std::set<features> unlisted_pairs(features const& all) {
  auto table = read_table();
  // These cannot be written.
  table.push_back({"lag=0", "with", "lag>1"});
  table.push_back({"hierarchical_optimizer", "with", "a step in parts"});
  table.push_back({"hierarchical_optimizer", "with", "use_group_scalars"});
  std::set<features> pairs;
  for (auto const& first : all) {
    for (auto const& second : all) {
      features f{first, second};
      for (auto const& row : table) {
        if (row.relation == "without" && f.contains(row.option)) f.insert(row.other);
      }
      auto const refuses = [&](refusal const& row) {
        return row.relation == "with" && f.contains(row.option) && f.contains(row.other);
      };
      if (std::ranges::none_of(table, refuses)) pairs.insert(std::move(f));
    }
  }
  return pairs;
}

TEST_CASE("every pair that the table of combinations does not list trains") {
  for (auto const& f : unlisted_pairs({"a sparsity warm-up",
                                       "density=0",
                                       "lag=0",
                                       "lag>1",
                                       "buckets",
                                       "step",
                                       "a bfloat16 residual",
                                       "overlap_forward",
                                       "delay",
                                       "delay_start",
                                       "statistics",
                                       "check_agreement",
                                       "lr_scale",
                                       "decay_scale",
                                       "use_group_scalars",
                                       "a step in parts",
                                       "hierarchical_optimizer",
                                       "a rule without bounded staleness",
                                       "damping",
                                       "least_density",
                                       "all others"})) {
    std::string names;
    for (auto const& name : f) names += name + "; ";
    INFO(names);
    std::vector<std::vector<float>> weights(f.contains("hierarchical_optimizer") ? 4 : 2);
    auto const run = [&](thread_communicator& comm) {
      weights[static_cast<std::size_t>(comm.rank())] = train(comm, f);
    };
    CHECK_NOTHROW(thread_backend::ranks(static_cast<int>(weights.size()), run));
    CHECK(std::ranges::count(weights, weights[0]) == std::ssize(weights));
    if (!f.contains("density=0")) CHECK(std::ranges::count(weights[0], 1.0F) < length);
  }
}

}  // namespace
}  // namespace scape::testing::combinations
