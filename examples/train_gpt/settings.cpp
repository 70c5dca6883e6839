// SPDX-License-Identifier: Apache-2.0
#include "train_gpt/settings.hpp"

#include <cstddef>
#include <format>
#include <scape/optim/recipe.hpp>
#include <scape/wire.hpp>

#include "support/files.hpp"
#include "support/options.hpp"
#include "train_gpt/migrations.hpp"

namespace train_gpt {
namespace {

void add_options(CLI::App& app, settings& s) {
  using support::count, support::positive, support::range;
  app.add_option(
         "--suite", s.suite,
         "runs to compare; quick: dense AdamW, and sparse AdamW with the recommended recipe; demo: "
         "also AdamS, and --damping 8 --delay 1 --beta1 0.97 for sparse AdamW; quality: one more "
         "rule than default")
      ->check(CLI::IsMember({"default", "quick", "demo", "quality"}));
  app.add_option("--optimizer", s.optimizer, "a single run instead of a suite")
      ->check(CLI::IsMember(
          {"dense-adams", "dense-adamw", "scape-adams", "scape-adamw", "scape-published"}))
      ->excludes("--suite");
  app.add_option(
         "--recipe", s.recipe_name,
         "settings of a sparse run, which other flags override; give slow_links twice the --lr")
      ->check(CLI::IsMember({"recommended", "slow_links"}))
      ->needs("--optimizer");
  app.add_option("--density", s.sync.density, "share of the matrices' elements sent per step")
      ->check(range(0, 1))
      ->needs("--optimizer");
  app.add_option("--ramp", s.ramp,
                 "steps until the density is reached [a quarter of the run; below 0.03 half of it, "
                 "and with the published rule all]")
      ->check(range(0, 1e8));
  app.add_option("--ramp-power", s.ramp_power,
                 "below 1, the warm-up leaves the high densities sooner; 0.65 suits 1 %")
      ->check(positive());
  app.add_option("--seeds", s.seeds, "repeat with this many seeds, of weights and batches")
      ->check(range(1, 1e3));

  app.add_option("--comm", s.comm, "what the ranks are; mpi where mpirun started several processes")
      ->check(CLI::IsMember({"threads", "mpi"}));
  app.add_option("--ranks", s.ranks, "data-parallel ranks [4; over MPI its processes]")
      ->check(range(1, 1024));
  app.add_option("--steps", s.steps, "optimizer steps per run")->check(range(1, 1e8));
  app.add_option("--batch", s.batch, "sequences per rank and step")->check(count());
  app.add_option("--lr", s.lr,
                 "peak learning rate [AdamS 2e-3, AdamW 8e-3; in quick and demo 1.1e-2, damped in "
                 "demo 1.65e-2]")
      ->check(positive());
  app.add_option("--wire", s.wire, "of the values and weights that sparse runs send")
      ->check(CLI::IsMember({"float32", "bfloat16", "float8", "float4", "ternary"}));
  app.add_option("--block-length", s.block_length, "neighbours that are selected together")
      ->check(CLI::IsMember({"1", "8", "16"}));
  app.add_option("--lag", s.sync.lag, "steps between choosing a mask and using it")
      ->check(range(0, 1000));
  app.add_option("--damping", s.damping,
                 "directions that sparse runs damp per matrix, such as 8; without --recipe, --ramp "
                 "then defaults to 0")
      ->check(range(0, 32));
  app.add_option("--delay", s.delay, "1: sparse runs exchange beside the next step")
      ->check(range(0, 1));
  app.add_option("--delay-start", s.delay_start, "the first delayed step [the end of --ramp]")
      ->check(range(0, 1e8));
  app.add_option("--buckets", s.buckets,
                 "hand over gradients by tensor, and send in so many buckets")
      ->check(count());
  app.add_option("--residual", s.residual,
                 "type of the sparse runs' error feedback, with --buckets")
      ->check(CLI::IsMember({"float32", "bfloat16"}))
      ->needs("--buckets");
  app.add_option("--micro-batches", s.micro_batches,
                 "parts of --batch, added one by one, with --buckets")
      ->check(count())
      ->needs("--buckets");
  support::add_seed_option(app, s.seed);
  support::add_adam_options(app, s);
  support::add_shape_options(app, s.shape);

  app.add_option("--corpus", s.corpus, "file or folder to learn from");
  app.add_option("--out", s.out, "output folder");
  app.add_option("--checkpoint-every", s.checkpoint_every,
                 "steps between checkpoints, 0: only when a run ends")
      ->check(range(0, 1e8));
  app.add_flag("--resume", s.resume, "go on from the checkpoints in the output folder");
  app.add_flag("--quiet", s.quiet, "no progress on stderr");
}

recipe recipe_of_flags(settings const& s) { return {s.damping, s.delay, s.beta1}; }

bool is_demo(settings const& s) { return s.suite == "quick" || s.suite == "demo"; }

// Sets what --recipe stands for, except where a flag has set it.
void use_recipe(CLI::App const& app, settings& s) {
  auto const [sync, shards] =
      scape::settings_of(s.recipe_name == "slow_links" ? scape::recipe_name::slow_links
                                                       : scape::recipe_name::recommended);
  if (app.count("--density") == 0) s.sync.density = sync.density;
  if (app.count("--wire") == 0) s.wire = scape::wire_name(sync.format);
  if (app.count("--block-length") == 0) s.block_length = shards.block_length;
  if (app.count("--ramp") == 0) s.ramp = sync.ramp_steps;
  if (app.count("--ramp-power") == 0) s.ramp_power = sync.ramp_power;
  if (app.count("--damping") == 0) s.damping = sync.damping;
  if (app.count("--delay") == 0 && s.sync.lag == 1) s.delay = sync.delay;
}

// The demo's damping, if --damping or the run that --resume continues has chosen one.
std::optional<int> chosen_damping(CLI::App const& app, settings const& s) {
  if (app.count("--damping") > 0) return s.damping;
  return is_demo(s) && s.resume ? migrations::damping_of_demo(s) : std::nullopt;
}

// The demo's sparse AdamW without a --recipe. Flags override these settings, and a damping of 0
// turns all of them off.
recipe demo_recipe(CLI::App const& app, settings const& s, int damping) {
  if (damping == 0) return recipe_of_flags(s);
  bool const keeps_adamw = s.suite == "quick";
  return {.damping = damping,
          .delay = app.count("--delay") > 0 || s.sync.lag != 1 ? s.delay : 1,
          .beta1 = keeps_adamw || app.count("--beta1") > 0 ? s.beta1 : 0.97,
          .lr_factor = keeps_adamw || s.lr ? 1 : 1.5};
}

}  // namespace

settings parse_settings(int argc, char const* const* argv) {
  settings s{.corpus = SCAPE_EXAMPLES_CORPUS};
  CLI::App app(
      "Trains a small byte-level GPT with data-parallel ranks: threads, or processes over MPI.\n"
      "Without --optimizer it compares dense and sparse sync, and leaves report.html, summary.csv "
      "and the curves of all runs in the output folder.");
  add_options(app, s);
  support::parse(app, argc, argv);
  support::check(s.shape);
  if (s.batch % s.micro_batches != 0) {
    throw support::usage_error(
        std::format("--micro-batches {} does not divide --batch {}", s.micro_batches, s.batch));
  }
  if (!s.recipe_name.empty() && s.optimizer.starts_with("dense")) {
    throw support::usage_error("--recipe needs a sparse run");
  }
  auto const damping = chosen_damping(app, s);
  if (s.suite == "quick" && !damping && app.count("--delay") == 0) s.recipe_name = "recommended";
  if (!s.recipe_name.empty()) use_recipe(app, s);
  if (s.sync.density == 0 && s.ramp.value_or(0) > 0) {
    throw support::usage_error("--ramp is geometric and cannot end at --density 0");
  }
  if (s.delay_start && s.delay == 0) throw support::usage_error("--delay-start needs --delay 1");
  if (s.delay > 0 && (s.sync.lag != 1 || s.optimizer.starts_with("dense"))) {
    throw support::usage_error("--delay 1 needs a sparse run with --lag 1");
  }
  if (s.damping > 0 && s.optimizer.starts_with("dense")) {
    throw support::usage_error("--damping needs a sparse run");
  }
  s.sparse_adamw = is_demo(s) && s.recipe_name.empty() ? demo_recipe(app, s, damping.value_or(8))
                                                       : recipe_of_flags(s);
  s.sync.beta1 = static_cast<float>(s.beta1);
  s.sync.beta2 = static_cast<float>(s.beta2);
  s.sync.max_norm = static_cast<float>(s.clip);
  for (auto const format :
       {scape::wire::float32, scape::wire::bfloat16, scape::wire::float8, scape::wire::ternary}) {
    if (scape::wire_name(format) == s.wire) s.sync.format = format;
  }
  s.values = app.config_to_str(true);
  return s;
}

run make_run(settings const& s, std::string const& optimizer, double density, std::uint64_t seed) {
  run r{.name = optimizer, .optimizer = optimizer, .sync = s.sync, .seed = seed};
  // The dense rules' rates. The demo's are the best for 2000 steps.
  double const adamw_lr = is_demo(s) ? 1.1e-2 : 8e-3;
  r.lr = s.lr.value_or(optimizer.ends_with("adamw") ? adamw_lr : 2e-3);
  bool const dense = optimizer.starts_with("dense"), narrow = !dense && s.residual == "bfloat16";
  r.sync.buckets = s.buckets;
  r.sync.residual_format = narrow ? scape::wire::bfloat16 : scape::wire::float32;
  if (dense) {
    r.sync.density = 1;
    r.sync.ramp_steps = 0;
    r.sync.damping = 0;
    r.sync.format = scape::wire::float32;
    r.sync.master_weights = false;
    return r;
  }
  r.name += std::format("-{:g}", 100 * density);
  auto const own = optimizer == "scape-adamw" ? s.sparse_adamw : recipe_of_flags(s);
  r.lr *= own.lr_factor;
  r.delayed = own.delay > 0;
  r.sync.beta1 = static_cast<float>(own.beta1);
  r.sync.density = density;
  r.sync.ramp_steps = s.ramp.value_or(own.damping > 0 || density == 0    ? 0
                                      : optimizer.ends_with("published") ? s.steps
                                      : density >= 0.03                  ? s.steps / 4
                                                                         : s.steps / 2);
  r.sync.damping = own.damping;
  r.sync.ramp_power = s.ramp_power;
  r.sync.delay = own.delay;
  r.sync.delay_start = s.delay_start.value_or(-1);
  return r;
}

std::vector<run> make_runs(settings const& s) {
  auto const densities = is_demo(s) ? std::vector{s.sync.density} : std::vector{0.1, 0.04, 0.01};
  std::vector<run> runs;
  for (std::uint64_t seed = s.seed; seed - s.seed < s.seeds; ++seed) {
    if (!s.optimizer.empty()) {
      runs.push_back(make_run(s, s.optimizer, s.sync.density, seed));
      continue;
    }
    for (std::string const rule : {"adams", "adamw"}) {
      if (s.suite == "quick" && rule != "adamw") continue;
      runs.push_back(make_run(s, "dense-" + rule, 1, seed));
      for (double const density : densities) {
        runs.push_back(make_run(s, "scape-" + rule, density, seed));
      }
    }
    if (s.suite == "quality") runs.push_back(make_run(s, "scape-published", 0.1, seed));
  }
  if (s.resume) migrations::add_literal_runs(s, runs);
  for (std::size_t i = 0; i < runs.size(); ++i) {
    runs[i].number = std::format(" ({} of {})", i + 1, runs.size());
  }
  return runs;
}

}  // namespace train_gpt
