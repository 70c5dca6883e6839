// SPDX-License-Identifier: Apache-2.0

//! @file
//! Trains a small byte-level GPT with data-parallel ranks that send each other a part of their
//! gradients and weights. From top to bottom: a run on one rank, the runs that are compared, the
//! command line.

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <limits>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>
#ifdef SCAPE_EXAMPLES_MPI
#include <scape/comm/mpi.hpp>
#endif

#include "support/command_line.hpp"
#include "support/corpus.hpp"
#include "support/files.hpp"
#include "support/gpt.hpp"
#include "support/progress.hpp"
#include "train_gpt/compat.hpp"
#include "train_gpt/optimizer.hpp"
#include "train_gpt/report.hpp"
#include "train_gpt/settings.hpp"

namespace {

using namespace train_gpt;

std::atomic<bool> stop_requested = false;

template <class Comm>
std::unique_ptr<rank_optimizer> make_optimizer(Comm& comm, settings const& s, run const& r) {
  bool const published = r.optimizer.ends_with("published");
  auto const layout = support::layout_of(
      s.shape, {0, parameter_count(s.shape)}, comm.size(), r.balanced ? r.sync.density : 1,
      published ? scape::topk_scope::tensor : scape::topk_scope::shard, s.block_length);
#ifdef SCAPE_EXAMPLES_QUICK
  // Every further rule and kind of step would lengthen the demo's build.
  if (r.sync.legacy_recipe || s.buckets > 0 || !r.optimizer.ends_with("adamw")) {
    throw support::usage_error(
        "train_gpt_quick has only AdamW without --buckets; pass --suite quick, or build train_gpt");
  }
  using optimizer = scape::sparse_optimizer<scape::adamw, Comm>;
  return std::make_unique<host_optimizer<optimizer>>(comm, layout, r.sync);
#else
  if (r.sync.legacy_recipe) return compat::make_optimizer(comm, layout, s, r);
  auto const with = [&]<class Rule>(Rule) -> std::unique_ptr<rank_optimizer> {
    using optimizer = scape::sparse_optimizer<Rule, Comm>;
    if constexpr (compat::has_buckets<scape::sparse_optimizer_options>) {
      if (s.buckets > 0) return std::make_unique<bucket_optimizer<optimizer>>(comm, layout, r.sync);
    }
    return std::make_unique<host_optimizer<optimizer>>(comm, layout, r.sync);
  };
  if (published) return with(scape::published_adams());
  return r.optimizer.ends_with("adamw") ? with(scape::adamw()) : with(scape::adams());
#endif
}

// Micro-batch `index` of a batch.
void copy_rows(support::batch const& whole, std::int64_t index, support::batch& part) {
  auto const count = std::ssize(part.inputs);
  std::copy_n(whole.inputs.begin() + index * count, count, part.inputs.begin());
  std::copy_n(whole.targets.begin() + index * count, count, part.targets.begin());
}

struct status {
  double loss = 0;
  std::int64_t stop = 0;
};

// Collective: the mean loss, and whether any rank was asked to stop.
template <class Comm>
status of_all_ranks(Comm& comm, status const& own) {
  status all;
  for (auto const& rank : scape::gather(scape::host_context{}, comm, own)) {
    all.loss += rank.loss / comm.size();
    all.stop += rank.stop;
  }
  return all;
}

// One run. Every rank calls it, and all end with the same weights. Rank 0 returns the curve.
template <class Comm>
run_result train(Comm& comm, settings const& s, run const& r, support::corpus const& text) {
  auto const opt = make_optimizer(comm, s, r);
  support::batch whole(s.batch, s.shape.context), batch(s.batch / s.micro_batches, s.shape.context);
  support::gpt<float> model(s.shape, batch.rows());
  auto weights = support::initial_parameters(s.shape, r.seed);
  support::floats gradient(weights.size());

  bool const first = comm.rank() == 0;
  auto const files = s.out / fmt::format("{}-seed{}", r.name, r.seed);
  auto const curve = std::filesystem::path(files) += ".csv";
  scape::checkpoint_directory checkpoints(files);
  run_result result{.name = r.name, .seed = r.seed};
  if (s.resume) {
    auto const loaded = opt->load(checkpoints, weights);
    if (loaded && first) {
      result.steps = read_curve(curve, opt->calls());
      if (!loaded->passed_over.empty()) fmt::print(stderr, "{}\n", loaded->passed_over);
    } else if (!loaded) {
      result.steps = compat::resume(*opt, weights, s, r);
    }
  } else if (first && std::filesystem::exists(files)) {  // of an earlier training
    auto const old = std::filesystem::path(files) += ".old";
    std::filesystem::remove_all(old);
    std::filesystem::rename(files, old);
  }

  support::progress progress{opt->calls(), s.steps, s.quiet || !first};
  bool stopping = false;
  for (auto step = opt->calls(); step < s.steps && !stopping; ++step) {
    support::sample(whole, text.training, r.seed, step, comm.rank());
    double const lr = support::learning_rate(r.lr, s.warmup, step, s.steps);
    scape::group_arguments const group{static_cast<float>(lr), static_cast<float>(s.weight_decay)};
    auto const divisor = static_cast<float>(s.micro_batches);
    if (s.buckets > 0) opt->begin_step({.groups = {&group, 1}, .gradient_divisor = divisor});
    float own_loss = 0;
    for (int i = 0; i < s.micro_batches; ++i) {
      copy_rows(whole, i, batch);
      own_loss += model.forward(weights, batch) / divisor;
      model.backward(weights, batch, gradient);
      if (s.buckets > 0) opt->add_gradients(gradient, i + 1 == s.micro_batches);
    }

    // A collective after a delayed step waits for its exchange. Buckets allow none before it.
    status all{double{own_loss}, stop_requested ? 1 : 0};
    if (s.buckets == 0) all = of_all_ranks(comm, all);
    // Here this rank's gradient becomes bytes for the others (by `encode` in
    // scape/detail/host/value_codec.hpp), and the weights follow theirs.
    auto sync = s.buckets > 0 ? opt->finish_step(weights) : opt->step(weights, gradient, group);
    if (s.buckets > 0) all = of_all_ranks(comm, all);
    stopping = all.stop != 0;

    // A delayed step returns the report of the step before, which is empty after a resume.
    if (sync.step < step && sync.density > 0 && !result.steps.empty())
      result.steps.back().sync = sync;
    bool const last = step + 1 == s.steps;
    if (last && r.delayed) sync = opt->deliver(weights);
    auto validation = std::numeric_limits<double>::quiet_NaN();
    if (last || (step + 1) % std::max<std::int64_t>(1, s.steps / 5) == 0) {
      validation = support::held_out_loss(comm, model, weights, text.held_out, batch, 1024);
    }
    if (first) result.steps.push_back({step + 1, all.loss, validation, lr, sync});
    progress.update(step + 1, fmt::format("{}{}  loss {:.3f}", r.name, r.number, all.loss));
    bool const due = s.checkpoint_every > 0 && (step + 1) % s.checkpoint_every == 0;
    if (last || due || stopping) {
      if (first) write_curve(curve, result.steps);  // before the checkpoint that goes on from it
      opt->save(checkpoints, weights);
    }
  }
  result.weights_hash = support::fnv1a(std::as_bytes(std::span(weights)));
  result.finished = opt->calls() >= s.steps;
  return result;
}

recipe recipe_of_flags(settings const& s) { return {s.damping, s.delay, s.beta1}; }

bool is_demo(settings const& s) { return s.suite == "quick" || s.suite == "demo"; }

// Sets what --recipe stands for, except where a flag has set it.
void use_recipe([[maybe_unused]] support::command_line const& options,
                [[maybe_unused]] settings& s) {
#if __has_include(<scape/optim/recipe.hpp>)  // bench/convergence also builds with older headers
  auto const [sync, shards] =
      scape::settings_of(s.recipe_name == "slow_links" ? scape::recipe_name::slow_links
                                                       : scape::recipe_name::recommended);
  if (!options.given("--density")) s.sync.density = sync.density;
  if (!options.given("--wire")) s.wire = scape::wire_name(sync.format);
  if (!options.given("--block-length")) s.block_length = shards.block_length;
  if (!options.given("--ramp")) s.ramp = sync.ramp_steps;
  if (!options.given("--ramp-power")) s.ramp_power = sync.ramp_power;
  if (!options.given("--damping")) s.damping = sync.damping;
  if (!options.given("--delay") && s.sync.lag == 1) s.delay = sync.delay;
#else
  throw support::usage_error("--recipe: this version of scape has none");
#endif
}

// Whether --resume continues a demo that was sparse in its first step, as in release 0.7.0.
bool resumes_without_warm_up(settings const& s) {
  auto const curve = s.out / fmt::format("scape-adamw-10-seed{}.csv", s.seed);
  if (!s.resume || !std::filesystem::exists(curve)) return false;
  auto const first = read_curve(curve, 1);
  return !first.empty() && first[0].sync.density < 0.5;
}

// The suite `quick` has the recommended recipe, unless flags or an earlier run have chosen.
bool is_recommended_demo(support::command_line const& options, settings const& s) {
  return s.suite == "quick" && !options.given("--damping") && !options.given("--delay") &&
         !compat::resumes_undamped_demo(s) && !resumes_without_warm_up(s);
}

// Without a recipe, and where no flag says otherwise, the suite `quick` has the settings of release
// 0.7.0, and `demo` those of 0.5.0. --damping 0 turns all of them off.
recipe demo_recipe(support::command_line const& options, settings const& s) {
  if (options.given("--damping") ? s.damping == 0 : compat::resumes_undamped_demo(s))
    return recipe_of_flags(s);
  bool const keeps_adamw = s.suite == "quick";
  return {.damping = options.given("--damping") ? s.damping : 8,
          .delay = options.given("--delay") || s.sync.lag != 1 ? s.delay : 1,
          .beta1 = keeps_adamw || options.given("--beta1") ? s.beta1 : 0.97,
          .lr_factor = keeps_adamw || s.lr ? 1 : 1.5};
}

// The number in a sparse run's name is the density in percent.
run make_run(settings const& s, std::string const& optimizer, double density, std::uint64_t seed) {
  run r{.name = optimizer, .optimizer = optimizer, .sync = s.sync, .seed = seed};
  // The dense rules' rates. The demo's are the best for 2000 steps.
  double const adamw_lr = is_demo(s) ? 1.1e-2 : 8e-3;
  r.lr = s.lr.value_or(optimizer.ends_with("adamw") ? adamw_lr : 2e-3);
  bool const dense = optimizer.starts_with("dense"), narrow = !dense && s.residual == "bfloat16";
  compat::set_buckets(r.sync, s.buckets, narrow ? scape::wire::bfloat16 : scape::wire::float32);
  if (dense) {
    r.sync.density = 1;
    r.sync.ramp_steps = 0;
    r.sync.format = scape::wire::float32;
    return r;
  }
  r.name += fmt::format("-{:g}", 100 * density);
  auto const own = optimizer == "scape-adamw" ? s.sparse_adamw : recipe_of_flags(s);
  r.lr *= own.lr_factor;
  r.delayed = own.delay > 0;
  r.sync.beta1 = static_cast<float>(own.beta1);
  r.sync.density = density;
  r.sync.ramp_steps = s.ramp.value_or(own.damping > 0                    ? 0
                                      : optimizer.ends_with("published") ? s.steps
                                      : density >= 0.03                  ? s.steps / 4
                                                                         : s.steps / 2);
  compat::set_damping(r.sync, own.damping);
  compat::set_ramp_power(r.sync, s.ramp_power);
  compat::set_delay(r.sync, own.delay, s.delay_start.value_or(-1));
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
  compat::adapt_runs(s, runs);
  for (std::size_t i = 0; i < runs.size(); ++i) {
    runs[i].number = fmt::format(" ({} of {})", i + 1, runs.size());
  }
  return runs;
}

std::string recipe_note(settings const& s) {
  if (s.sparse_adamw.damping == 0) {
    return "To end at dense training's loss without --damping, a run of fewer than 2000 steps "
           "needs 30, and 10 is for 2000 steps and more.";
  }
  auto const r = make_run(s, s.optimizer.empty() ? "scape-adamw" : s.optimizer, 1, s.seed);
  return fmt::format(
      "{} has damping {}, delay {}, beta1 {:g}, a peak learning rate of {:g} and {} steps of "
      "sparsity warm-up.",
      r.optimizer, s.sparse_adamw.damping, s.sparse_adamw.delay, r.sync.beta1, r.lr,
      r.sync.ramp_steps);
}

// Every rank calls it; rank 0 prints and writes. Returns the exit code.
template <class Comm>
int train_all(Comm& comm, settings const& s, support::corpus const& text,
              std::string const& command, std::uint64_t fingerprint) {
  for (auto const other : scape::gather(scape::host_context{}, comm, fingerprint)) {
    if (other == fingerprint) continue;
    throw support::usage_error("the ranks have different arguments or texts; give all the same");
  }
  auto const about = fmt::format(
      "{} layers, width {}, context {}: {} parameters. {} ranks with {} sequences each, {} steps. "
      "A number in a run's name: percent of the matrices' elements sent per step; norms and biases "
      "are always sent. {}",
      s.shape.layers, s.shape.width, s.shape.context, parameter_count(s.shape), comm.size(),
      s.batch, s.steps, recipe_note(s));
  std::string table;
  std::vector<run_result> results;
  for (auto const& r : make_runs(s)) {
    results.push_back(train(comm, s, r, text));
    if (comm.rank() == 0) table = write_report(s.out, results, about, command);
    if (!results.back().finished) break;
  }
  bool const finished = results.back().finished;
  if (comm.rank() == 0) {
    fmt::print("{}\n{}\nReport: {}\n", table, about, (s.out / "report.html").string());
    if (!finished) fmt::print(stderr, "train_gpt: interrupted; repeat the command with --resume\n");
  }
  return finished ? 0 : 130;
}

void add_options(support::command_line& options, settings& s) {
  using support::count, support::one_of, support::positive, support::range;
  options.add(
      "--suite", &s.suite,
      "runs to compare; quick: dense AdamW, and sparse AdamW with the recommended recipe; demo: "
      "also AdamS, and --damping 8 --delay 1 --beta1 0.97 for sparse AdamW; quality: one more rule "
      "than default",
      one_of({"default", "quick", "demo", "quality"}));
  options.add(
      "--optimizer", &s.optimizer, "a single run instead of a suite",
      one_of({"dense-adams", "dense-adamw", "scape-adams", "scape-adamw", "scape-published"}));
  options.excludes("--optimizer", "--suite");
  options.add(
      "--recipe", &s.recipe_name,
      "settings of a sparse run, which other flags override; give slow_links twice the --lr",
      one_of({"recommended", "slow_links"}));
  options.needs("--recipe", "--optimizer");
  options.add("--density", &s.sync.density, "share of the matrices' elements sent per step",
              range(1e-6, 1));
  options.needs("--density", "--optimizer");
  options.add("--ramp", &s.ramp,
              "steps until the density is reached [a quarter of the run; below 0.03 half of it, "
              "and with the published rule all]",
              range(0, 1e8));
  options.add("--ramp-power", &s.ramp_power,
              "below 1, the warm-up leaves the high densities sooner; 0.65 suits 1 %", positive());
  options.add("--seeds", &s.seeds, "repeat with this many seeds, of weights and batches",
              range(1, 1e3));

  options.add("--comm", &s.comm, "what the ranks are; mpi where mpirun started several processes",
              one_of({"threads", "mpi"}));
  options.add("--ranks", &s.ranks, "data-parallel ranks [4; over MPI its processes]",
              range(1, 1024));
  options.add("--steps", &s.steps, "optimizer steps per run", range(1, 1e8));
  options.add("--batch", &s.batch, "sequences per rank and step", count());
  options.add("--lr", &s.lr,
              "peak learning rate [AdamS 2e-3, AdamW 8e-3; in quick and demo 1.1e-2, damped in "
              "demo 1.65e-2]",
              positive());
  options.add("--wire", &s.wire, "of the values and weights that sparse runs send",
              one_of({"float32", "bfloat16", "float8", "float4", "ternary"}));
  options.add("--block-length", &s.block_length, "neighbours that are selected together",
              support::one_of({"1", "8", "16"}));
  options.add("--lag", &s.sync.lag, "steps between choosing a mask and using it", range(0, 1000));
  options.add("--damping", &s.damping,
              "directions that sparse runs damp per matrix, such as 8; without --recipe, --ramp "
              "then defaults to 0",
              range(0, 32));
  options.add("--delay", &s.delay, "1: sparse runs exchange beside the next step", range(0, 1));
  options.add("--delay-start", &s.delay_start, "the first delayed step [the end of --ramp]",
              range(0, 1e8));
  options.add("--buckets", &s.buckets, "hand over gradients by tensor, and send in so many buckets",
              count());
  options.add("--residual", &s.residual, "type of the sparse runs' error feedback, with --buckets",
              one_of({"float32", "bfloat16"}));
  options.add("--micro-batches", &s.micro_batches,
              "parts of --batch, added one by one, with --buckets", count());
  options.needs("--residual", "--buckets");
  options.needs("--micro-batches", "--buckets");
  support::add_seed_option(options, s.seed);
  support::add_adam_options(options, s);
  support::add_shape_options(options, s.shape);

  options.add("--corpus", &s.corpus, "file or folder to learn from");
  options.add("--out", &s.out, "output folder");
  options.add("--checkpoint-every", &s.checkpoint_every,
              "steps between checkpoints, 0: only when a run ends", range(0, 1e8));
  options.add("--resume", &s.resume, "go on from the checkpoints in the output folder");
  options.add("--quiet", &s.quiet, "no progress on stderr");
}

}  // namespace

int main(int argc, char** argv) {
  constexpr std::chrono::hours deadline(24);  // ranks may be suspended
  settings s{.corpus = SCAPE_EXAMPLES_CORPUS};
  support::command_line options(
      "Trains a small byte-level GPT with data-parallel ranks: threads, or processes over MPI.\n"
      "Without --optimizer it compares dense and sparse sync, and leaves report.html, summary.csv "
      "and the curves of all runs in the output folder.");
  add_options(options, s);
  compat::add_options(options, s);
#ifdef SCAPE_EXAMPLES_MPI
  std::optional<scape::mpi_environment> mpi;  // ends after run_program has told what was wrong
#endif
  return support::run_program("train_gpt", [&] {
    options.parse(argc, argv);
    compat::apply(options, s);
    support::check(s.shape);
    if (s.batch % s.micro_batches != 0) {
      throw support::usage_error(
          fmt::format("--micro-batches {} does not divide --batch {}", s.micro_batches, s.batch));
    }
    if (!s.recipe_name.empty() && s.optimizer.starts_with("dense")) {
      throw support::usage_error("--recipe needs a sparse run");
    }
    if (is_recommended_demo(options, s)) s.recipe_name = "recommended";
    if (!s.recipe_name.empty()) use_recipe(options, s);
    if (s.delay_start && s.delay == 0) throw support::usage_error("--delay-start needs --delay 1");
    if (s.delay > 0 && (s.sync.lag != 1 || s.optimizer.starts_with("dense"))) {
      throw support::usage_error("--delay 1 needs a sparse run with --lag 1");
    }
    if (s.damping > 0 && s.optimizer.starts_with("dense")) {
      throw support::usage_error("--damping needs a sparse run");
    }
    s.sparse_adamw =
        is_demo(s) && s.recipe_name.empty() ? demo_recipe(options, s) : recipe_of_flags(s);
    s.sync.beta1 = static_cast<float>(s.beta1);
    s.sync.beta2 = static_cast<float>(s.beta2);
    s.sync.max_norm = static_cast<float>(s.clip);
    for (auto const format :
         {scape::wire::float32, scape::wire::bfloat16, scape::wire::float8, scape::wire::ternary}) {
      if (scape::wire_name(format) == s.wire) s.sync.format = format;
    }
    auto const text = support::read_corpus(s.corpus, s.shape.context);
    auto const arguments = options.values();
    auto fingerprint = support::fnv1a(std::as_bytes(std::span(arguments)));
    fingerprint = support::fnv1a(std::as_bytes(std::span(text.training)), fingerprint);

    // The first signal ends the run after its step, a second one ends the process.
    struct sigaction action {};
    action.sa_handler = [](int) { stop_requested = true; };
    action.sa_flags = static_cast<int>(SA_RESETHAND);
    for (int const signal : {SIGINT, SIGTERM}) sigaction(signal, &action, nullptr);

    std::atomic<int> code = 0;
    auto const rank_main = [&](auto& comm) {
      code = train_all(comm, s, text, support::command_of(argc, argv), fingerprint);
    };
    if (s.comm == "threads") {
      scape::run_threads(s.ranks.value_or(4), rank_main, {.deadline = deadline});
      return code.load();
    }
#ifdef SCAPE_EXAMPLES_MPI
    mpi.emplace(argc, argv, s.sparse_adamw.delay > 0 ? MPI_THREAD_MULTIPLE : MPI_THREAD_FUNNELED);
    scape::mpi_communicator comm(MPI_COMM_WORLD, {.deadline = deadline});
    if (s.ranks.value_or(comm.size()) != comm.size()) {
      throw support::usage_error("--ranks is not the number of MPI processes; leave it out");
    }
    rank_main(comm);
    return code.load();
#else
    throw support::usage_error("--comm mpi: this program was built without -DSCAPE_MPI=ON");
#endif
  });
}
