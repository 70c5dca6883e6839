// SPDX-License-Identifier: Apache-2.0

//! @file
//! The command line of sync_experiment.hpp.

#include <algorithm>
#include <array>
#include <filesystem>
#include <format>
#include <print>
#include <string>
#include <vector>

#include "support/files.hpp"
#include "support/options.hpp"
#include "support/table.hpp"
#include "sync_experiment.hpp"

namespace {

using namespace basis_rotation;

constexpr std::array wires = {scape::wire::float32, scape::wire::bfloat16, scape::wire::float8,
                              scape::wire::float4};

struct settings {
  sync_experiment experiment;
  std::vector<std::string> methods = {"adam", "2nd-bilateral", "muon"};
  std::string wire = "float4";
  std::filesystem::path corpus = SCAPE_EXAMPLES_CORPUS;
};

void add_options(CLI::App& app, settings& s) {
  using support::count, support::positive, support::range;
  auto& e = s.experiment;
  std::vector<std::string> names;
  names.reserve(methods.size());
  for (auto const& m : methods) names.emplace_back(m.name);
  app.add_option("--methods", s.methods, "to compare")->check(CLI::IsMember(names));
  app.add_option("--ranks", e.base.ranks, "which share the batch")->check(range(1, 256));
  app.add_option("--batch", e.base.batch, "sequences per step")->check(count());
  app.add_option("--steps", e.base.steps, "per run")->check(count());
  app.add_option("--lr", e.rates, "peak learning rates to try")->check(positive());
  app.add_option("--density", e.densities, "fractions of gradients and updates to send")
      ->check(range(1e-6, 1));
  app.add_option("--wire", s.wire, "their wire format")
      ->check(CLI::IsMember({"float32", "bfloat16", "float8", "float4"}));
  app.add_option("--seeds", e.seeds, "runs at the best learning rate")->check(range(1, 1000));
  support::add_seed_option(app, e.base.seed);
  support::add_shape_options(app, e.base.shape);
  app.add_option("--jobs", e.jobs, "runs at a time")->check(range(1, 1000));
  app.add_option("--corpus", s.corpus, "file or folder to learn from");
  app.add_option("--skew", e.skew, "files or folders with a kind of text for each rank")
      ->excludes("--corpus");
  app.add_flag("--quiet", e.quiet, "no progress on stderr");
}

}  // namespace

int main(int argc, char** argv) {
  return support::run_program("basis_rotation", [&] {
    settings s;
    auto& run = s.experiment.base;
    run.shape = {.layers = 2, .width = 32, .heads = 2, .context = 32, .tied = false};
    run.batch = 16;
    CLI::App app("Trains a small GPT with matrix optimizers, under dense and under sparse sync.");
    add_options(app, s);
    support::parse(app, argc, argv);
    support::check(run.shape);
    if (run.batch % run.ranks != 0) {
      throw support::usage_error(
          std::format("--batch {} is not a multiple of --ranks {}", run.batch, run.ranks));
    }
    run.format = *std::ranges::find(wires, s.wire, scape::wire_name);
    for (auto const& name : s.methods) s.experiment.methods.push_back(method_named(name));
    auto const text = support::read_corpus(s.corpus, run.shape.context);
    std::println("{}", support::text(run_experiment(s.experiment, text)));
    return 0;
  });
}
