// SPDX-License-Identifier: Apache-2.0

//! @file
//! Trains a small byte-level GPT with data-parallel ranks that send each other a part of their
//! gradients and weights. From top to bottom: what can be set, a run on one rank, the runs that are
//! compared, the command line.

#include <fmt/format.h>

#include <atomic>
#include <cmath>
#include <concepts>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <limits>
#include <optional>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>
#ifdef SCAPE_EXAMPLES_MPI
#include <scape/comm/mpi.hpp>
#endif

#include "old_checkpoint.hpp"
#include "report.hpp"
#include "support/command_line.hpp"
#include "support/corpus.hpp"
#include "support/files.hpp"
#include "support/gpt.hpp"
#include "support/progress.hpp"

namespace {

using namespace train_gpt;

struct settings {
  std::string suite = "default";
  std::string optimizer = {};  // a single run instead of a suite
  std::string wire = "float4";
  std::optional<std::int64_t> ramp = {};
  std::optional<double> lr = {};
  double warmup = 0.08, beta1 = 0.9, beta2 = 0.95, weight_decay = 0.1, clip = 1;
  std::string preset = {}, device = "host";
  std::uint64_t seed = 1, seeds = 1;

  std::string comm = support::launched().size > 1 ? "mpi" : "threads";
  std::optional<int> ranks = {};
  std::int64_t steps = 750;
  std::int64_t batch = 4;
  scape::sparse_optimizer_options sync = {};  // of the sparse runs
  int block_length = 1;
  support::gpt_shape shape = {};

  std::filesystem::path corpus = SCAPE_EXAMPLES_CORPUS;
  std::filesystem::path out = "train_gpt_out";
  std::int64_t checkpoint_every = 0;
  bool resume = false, quiet = false;
};

struct run {
  std::string name, optimizer;
  std::string number = {};  // among all
  scape::sparse_optimizer_options sync;
  double lr = 0;
  std::uint64_t seed = 1;
};

std::atomic<bool> stop_requested = false;

// Where c2d1980 kept this run. It named sparse runs by their sparsity.
std::filesystem::path old_checkpoint_path(settings const& s, run const& r) {
  auto name = r.optimizer;
  if (name.starts_with("scape")) {
    name += fmt::format("-{:g}{}", std::round((1 - r.sync.density) * 1e8) / 1e6,
                        s.preset == "literal" ? "-literal" : "");
  }
  return s.out / fmt::format("{}-seed{}.checkpoint", name, r.seed);
}

// Continues from that file and returns its curve. Defaults have changed since c2d1980, so the same
// command may ask for another training; then the error names the flags to add.
template <class Optimizer>
std::vector<step_record> resume_old(scape::host_context const& ctx, Optimizer& opt,
                                    std::span<float> weights, settings const& s, run const& r) {
  auto const path = old_checkpoint_path(s, r);
  try {
    old_checkpoint const old(path);
    old.expect_settings(
        fmt::format("lr={}\nlag={}\nbatch={}\nsteps={}\nwarmup={}\nbeta1={}\nbeta2={}\nweight-"
                    "decay={}\nclip={}\n"
                    "layers={}\nwidth={}\nheads={}\ncontext={}\n",
                    r.lr, r.sync.lag, s.batch, s.steps, s.warmup, s.beta1, s.beta2, s.weight_decay,
                    s.clip, s.shape.layers, s.shape.width, s.shape.heads, s.shape.context));
    return old.restore(ctx, opt, weights);
  } catch (std::exception const& e) {
    throw support::usage_error(fmt::format("cannot resume from '{}': {}", path.string(), e.what()));
  }
}

// One run. Every rank calls it, and all end with the same weights. Rank 0 returns the curve.
template <class Rule, class Comm>
run_result train(Comm& comm, settings const& s, run const& r, support::corpus const& text) {
  using optimizer = scape::sparse_optimizer<Rule, Comm>;
  bool const published = std::same_as<Rule, scape::published_adams>;
  auto const layout = support::layout_of(
      s.shape, {0, parameter_count(s.shape)}, comm.size(), r.sync.density,
      published ? scape::topk_scope::tensor : scape::topk_scope::shard, s.block_length);
  scape::host_buffer const storage(optimizer::storage_bytes(layout, r.sync));
  scape::host_buffer const scratch(optimizer::scratch_bytes(layout, r.sync));
  scape::host_context const ctx{scratch.bytes()};
  optimizer opt(comm, layout, r.sync, storage.bytes());

  support::gpt<float> model(s.shape, s.batch);
  support::batch batch(s.batch, s.shape.context);
  auto weights = support::initial_parameters(s.shape, r.seed);
  support::floats gradient(weights.size());

  bool const first = comm.rank() == 0;
  auto const files = s.out / fmt::format("{}-seed{}", r.name, r.seed);
  auto const curve = std::filesystem::path(files) += ".csv";
  scape::checkpoint_directory checkpoints(files);
  run_result result{.name = r.name, .seed = r.seed};
  if (s.resume) {
    auto const loaded = checkpoints.load(ctx, opt, std::span(weights));
    if (loaded && first) {
      result.steps = read_curve(curve, opt.calls());
      if (!loaded->passed_over.empty()) fmt::print(stderr, "{}\n", loaded->passed_over);
    } else if (!loaded && std::filesystem::exists(old_checkpoint_path(s, r))) {
      result.steps = resume_old(ctx, opt, weights, s, r);
    }
  } else if (first && std::filesystem::exists(files)) {  // of an earlier training
    auto const old = std::filesystem::path(files) += ".old";
    std::filesystem::remove_all(old);
    std::filesystem::rename(files, old);
  }

  support::progress progress{opt.calls(), s.steps, s.quiet || !first};
  bool stopping = false;
  for (auto step = opt.calls(); step < s.steps && !stopping; ++step) {
    support::sample(batch, text.training, r.seed, step, comm.rank());
    float const own_loss = model.forward(weights, batch);
    model.backward(weights, batch, gradient);
    double const lr = support::learning_rate(r.lr, s.warmup, step, s.steps);
    scape::group_arguments const group{static_cast<float>(lr), static_cast<float>(s.weight_decay)};
    // Here this rank's gradient becomes bytes for the others (by `encode` in
    // scape/detail/host/value_codec.hpp), and the weights follow theirs.
    auto const& sync =
        opt.step(ctx, std::span(weights), std::span(gradient), {.groups = {&group, 1}});

    struct status {
      float loss;
      int stop;
    };
    double loss = 0;
    for (auto const& rank : scape::gather(ctx, comm, status{own_loss, stop_requested})) {
      loss += double{rank.loss} / comm.size();
      stopping |= rank.stop != 0;
    }
    bool const last = step + 1 == s.steps;
    auto validation = std::numeric_limits<double>::quiet_NaN();
    if (last || (step + 1) % std::max<std::int64_t>(1, s.steps / 5) == 0) {
      validation = support::held_out_loss(comm, model, weights, text.held_out, batch, 1024);
    }
    if (first) result.steps.push_back({step + 1, loss, validation, lr, sync});
    progress.update(step + 1, fmt::format("{}{}  loss {:.3f}", r.name, r.number, loss));
    bool const due = s.checkpoint_every > 0 && (step + 1) % s.checkpoint_every == 0;
    if (last || due || stopping) {
      if (first) write_curve(curve, result.steps);  // before the checkpoint that goes on from it
      checkpoints.save(ctx, opt, weights);
    }
  }
  result.weights_hash = support::fnv1a(std::as_bytes(std::span(weights)));
  result.finished = opt.calls() >= s.steps;
  return result;
}

// The number in a sparse run's name is the density in percent.
run make_run(settings const& s, std::string const& optimizer, double density, std::uint64_t seed) {
  run r{.name = optimizer, .optimizer = optimizer, .sync = s.sync, .seed = seed};
  // Sparse runs take the dense rule's rate. The demo's are the best dense ones for 2000 steps.
  double const adamw_lr = s.suite == "demo" ? 1.1e-2 : 8e-3;
  r.lr = s.lr.value_or(optimizer.ends_with("adamw") ? adamw_lr : 2e-3);
  if (optimizer.starts_with("dense")) {
    r.sync.density = 1;
    r.sync.ramp_steps = 0;
    r.sync.format = scape::wire::float32;
    return r;
  }
  r.name += fmt::format("-{:g}", 100 * density);
  r.sync.density = density;
  r.sync.legacy_recipe = !s.preset.empty();
  if (s.preset == "literal") {
    r.name += "-literal";
    r.lr = s.lr.value_or(4e-3);
    r.sync.statistic = scape::statistic_kind::literal;
    r.sync.moment_scaling = r.sync.step_scaling = scape::age_scaling::none;
  } else if (r.sync.legacy_recipe) {
    r.lr = s.lr.value_or(2e-3);
  }
  r.sync.ramp_steps = s.ramp.value_or(optimizer.ends_with("published") ? s.steps
                                      : density >= 0.03                ? s.steps / 4
                                                                       : s.steps / 2);
  return r;
}

std::vector<run> make_runs(settings const& s) {
  auto const densities = s.suite == "demo" ? std::vector{0.1} : std::vector{0.1, 0.04, 0.01};
  std::vector<run> runs;
  for (std::uint64_t seed = s.seed; seed - s.seed < s.seeds; ++seed) {
    if (!s.optimizer.empty()) {
      runs.push_back(make_run(s, s.optimizer, s.sync.density, seed));
      continue;
    }
    for (std::string const rule : {"adams", "adamw"}) {
      runs.push_back(make_run(s, "dense-" + rule, 1, seed));
      for (double const density : densities) {
        runs.push_back(make_run(s, "scape-" + rule, density, seed));
      }
    }
    if (s.suite == "quality") runs.push_back(make_run(s, "scape-published", 0.1, seed));
  }
  for (std::size_t i = 0; i < runs.size(); ++i) {
    runs[i].number = fmt::format(" ({} of {})", i + 1, runs.size());
  }
  return runs;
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
      "are always sent. To end at dense training's loss, a run of fewer than 2000 steps needs 30, "
      "and 10 is for 2000 steps and more.",
      s.shape.layers, s.shape.width, s.shape.context, parameter_count(s.shape), comm.size(),
      s.batch, s.steps);
  std::string table;
  std::vector<run_result> results;
  for (auto const& r : make_runs(s)) {
    auto const train_with = r.optimizer.ends_with("adamw") ? train<scape::adamw, Comm>
                            : r.optimizer.ends_with("published")
                                ? train<scape::published_adams, Comm>
                                : train<scape::adams, Comm>;
    results.push_back(train_with(comm, s, r, text));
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
  options.add("--suite", &s.suite, "runs to compare; demo: 10 % only; quality: one more rule",
              one_of({"default", "demo", "quality"}));
  options.add(
      "--optimizer", &s.optimizer, "a single run instead of a suite",
      one_of({"dense-adams", "dense-adamw", "scape-adams", "scape-adamw", "scape-published"}));
  options.excludes("--optimizer", "--suite");
  options.add("--density", &s.sync.density, "share of the matrices' elements sent per step",
              range(1e-6, 1));
  options.needs("--density", "--optimizer");
  options.add("--ramp", &s.ramp,
              "steps until the density is reached [a quarter of the run; below 0.03 half of it, "
              "and with the published rule all]",
              range(0, 1e8));
  options.add("--seeds", &s.seeds, "repeat with this many seeds, of weights and batches",
              range(1, 1e3));

  options.add("--comm", &s.comm, "what the ranks are; mpi where mpirun started several processes",
              one_of({"threads", "mpi"}));
  options.add("--ranks", &s.ranks, "data-parallel ranks [4; over MPI its processes]",
              range(1, 1024));
  options.add("--steps", &s.steps, "optimizer steps per run", range(1, 1e8));
  options.add("--batch", &s.batch, "sequences per rank and step", count());
  options.add("--lr", &s.lr, "peak learning rate [AdamS 2e-3, AdamW 8e-3, in the demo 1.1e-2]",
              positive());
  options.add("--wire", &s.wire, "of the values and weights that sparse runs send",
              one_of({"float32", "bfloat16", "float8", "float4", "fp32", "bf16"}));
  options.add("--block-length", &s.block_length, "neighbours that are selected together",
              support::one_of({"1", "8", "16"}));
  options.add("--lag", &s.sync.lag, "steps between choosing a mask and using it", range(0, 1000));
  options.add("--preset", &s.preset, "a sparse update formula of release c2d1980",
              one_of({"staleness_aware", "literal"}));
  options.needs("--preset", "--optimizer");
  options.add("--device", &s.device, "where the optimizers run; for GPUs see nccl_multi_gpu",
              one_of({"host"}));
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
  settings s;
  support::command_line options(
      "Trains a small byte-level GPT with data-parallel ranks: threads, or processes over MPI.\n"
      "Without --optimizer it compares dense and sparse sync, and leaves report.html, summary.csv "
      "and the curves of all runs in the output folder.");
  add_options(options, s);
#ifdef SCAPE_EXAMPLES_MPI
  std::optional<scape::mpi_environment> mpi;  // ends after run_program has told what was wrong
#endif
  return support::run_program("train_gpt", [&] {
    options.parse(argc, argv);
    support::check(s.shape);
    s.sync.beta1 = static_cast<float>(s.beta1);
    s.sync.beta2 = static_cast<float>(s.beta2);
    s.sync.max_norm = static_cast<float>(s.clip);
    if (s.wire == "fp32") s.wire = "float32";
    if (s.wire == "bf16") s.wire = "bfloat16";
    for (auto const format : {scape::wire::float32, scape::wire::bfloat16, scape::wire::float8}) {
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
    mpi.emplace(argc, argv);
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
