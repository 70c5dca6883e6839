// SPDX-License-Identifier: Apache-2.0

//! @file
//! Trains a small GPT in pipeline stages, synchronously and asynchronously, with equal batches per
//! optimizer step, and compares the time to equal losses. The experiments.

#include <array>
#include <cmath>
#include <deque>
#include <filesystem>
#include <format>
#include <optional>
#include <print>
#include <scape/comm/threads.hpp>
#ifdef SCAPE_EXAMPLES_MPI
#include <scape/comm/mpi.hpp>
#endif
#include <scape/gather.hpp>
#include <string>
#include <utility>
#include <vector>

#include "gpt_stage.hpp"
#include "paci/paci.hpp"
#include "settings.hpp"
#include "support/chart.hpp"
#include "support/files.hpp"
#include "support/options.hpp"
#include "support/progress.hpp"
#include "support/table.hpp"

namespace {

using namespace paci;
using support::point;

constexpr std::chrono::minutes deadline(5);

struct run {
  bool flush = false;
  std::int64_t window = 1;
  std::uint64_t seed = 1;

  [[nodiscard]] std::string name() const {
    return std::format("{}-{}", flush ? "flush" : window == 1 ? "async" : "paci", window);
  }
};

// What a stage tells the others at the end. All times in seconds since the run began.
struct stage_report {
  double busy = 0, end = 0;
  std::int64_t drift = 0, in_flight = 0, skipped = 0;
  std::uint64_t weights_hash = 0;
  std::array<event, 96> first_events = {};
};

struct run_result {
  struct run run;
  std::vector<stage_report> stages = {};  // of all replicas
  std::vector<point> losses = {};         // of the first replica: seconds and mean of a step
};

// Rank r of `world` is stage r % stages of replica r / stages; `replicas` connects those of its
// stage.
template <class Comm>
struct place {
  Comm& world;
  Comm replicas;
  stage_links<Comm> links;
};

// Collective: the steps of this rank's stage, and the reports of all stages.
template <class Comm>
run_result run_pipeline(place<Comm>& at, settings const& s, run const& r, gpt_stage<Comm>& model) {
  auto const steps = s.training.steps;
  auto& world = at.world;
  int const stage = world.rank() % s.stages;
  scape::host_context const ctx;
  static_cast<void>(scape::gather(ctx, world, 0));  // all are ready
  auto const begin =
      std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
  auto const log =
      run_stage(at.links, {s.stages, stage, r.window, steps * r.window, r.flush}, model);

  stage_report own;
  std::vector<point> losses(static_cast<std::size_t>(steps));
  for (std::size_t i = 0; i < log.size(); ++i) {
    auto e = log[i];
    e.begin -= begin;
    e.end -= begin;
    if (e.what != action::step) own.busy += e.end - e.begin;
    own.end = e.end;
    own.drift = std::max(own.drift, e.drift);
    own.in_flight = std::max(own.in_flight, e.in_flight);
    own.skipped += e.what == action::step && !e.applied ? 1 : 0;
    if (i < own.first_events.size()) own.first_events[i] = e;
    if (e.what != action::forward) continue;
    auto& step = losses[static_cast<std::size_t>(e.micro_batch / r.window)];
    step = {e.end, step.y + e.loss / static_cast<double>(r.window)};
  }
  own.weights_hash = support::fnv1a(std::as_bytes(std::span(model.weights())));

  // The last stage has the losses.
  run_result result{.run = r, .stages = scape::gather(ctx, world, own), .losses = losses};
  std::vector<std::int64_t> counts(static_cast<std::size_t>(world.size()));
  auto const bytes = std::as_writable_bytes(std::span(result.losses));
  counts[static_cast<std::size_t>(s.stages) - 1] = std::ssize(bytes);
  auto const mine = std::as_bytes(std::span(losses));
  world.all_gather(ctx, world.rank() == s.stages - 1 ? mine : mine.first(0), bytes, counts)
      .wait(ctx);
  return result;
}

// Collective: one run.
template <class Comm>
run_result train(place<Comm>& at, settings const& s, run const& r, support::corpus const& text) {
  int const stage = at.world.rank() % s.stages;
  auto t = s.training;
  t.seed = r.seed;
  if (stage < std::ssize(s.slower)) {
    t.forward_ms *= s.slower[static_cast<std::size_t>(stage)];
    t.backward_ms *= s.slower[static_cast<std::size_t>(stage)];
  }
  gpt_stage<Comm> model(t, text, s.stages, stage, r.window, at.replicas);
  return run_pipeline(at, s, r, model);
}

// The mean training loss of the tenth of a run that ends at each of its steps. Nothing is learned
// from twice but by chance, so that it says what a held-out loss would.
std::vector<point> means(run_result const& r) {
  auto const width = std::max<std::size_t>(1, r.losses.size() / 10);
  std::vector<point> result;
  double sum = 0;
  for (std::size_t i = 0; i < r.losses.size(); ++i) {
    sum += r.losses[i].y - (i < width ? 0 : r.losses[i - width].y);
    if (i + 1 >= width) result.push_back({r.losses[i].x, sum / static_cast<double>(width)});
  }
  return result;
}

struct arrival {
  double seconds = HUGE_VAL, steps = HUGE_VAL;
};

// When a run is where the worst of the flushes and of PACI ends; infinite if it does not get there.
arrival at_target(settings const& s, run_result const& r, std::vector<run_result> const& all) {
  double target = 0;
  for (auto const& other : all) {
    bool const counts = other.run.flush || other.run.window > 1;
    if (counts && other.run.seed == r.run.seed) target = std::max(target, means(other).back().y);
  }
  auto const curve = means(r);
  for (auto step = r.losses.size() - curve.size() + 1; auto const& p : curve) {
    if (p.y <= s.target.value_or(target)) return {p.x, static_cast<double>(step)};
    ++step;
  }
  return {};
}

std::string finite_or(double value, int decimals, char const* otherwise) {
  return std::isfinite(value) ? std::format("{:.{}f}", value, decimals) : otherwise;
}

// A row per schedule: means over the seeds, of drift and micro-batches in flight the largest.
support::table make_table(settings const& s, std::vector<run_result> const& all) {
  support::table t{std::format("{} stages, {} replicas, {} steps of {} sequences, {}{}", s.stages,
                               s.replicas, s.training.steps, s.training.batch * s.replicas,
                               s.training.optimizer, s.training.damping > 0 ? ", damped" : ""),
                   {"run", "utilisation", "drift", "in flight", "skipped", "loss", "vs. flush",
                    "time, s", "to target, s", "to target, steps"},
                   {}};
  double flush_loss = 0;
  for (auto const& first : all) {
    if (first.run.seed != s.seed) continue;
    double busy = 0, loss = 0, end = 0, to_target = 0, steps = 0;
    stage_report most;
    for (auto const& r : all) {
      if (r.run.name() != first.run.name()) continue;
      double longest = 0, last = 0;
      for (auto const& stage : r.stages) {
        longest = std::max(longest, stage.busy);
        last = std::max(last, stage.end);
        most.drift = std::max(most.drift, stage.drift);
        most.in_flight = std::max(most.in_flight, stage.in_flight);
        most.skipped = std::max(most.skipped, stage.skipped);
      }
      auto const share = 1 / static_cast<double>(s.seeds);
      busy += share * longest / last;
      end += share * last;
      loss += share * means(r).back().y;
      auto const arrived = at_target(s, r, all);
      to_target += share * arrived.seconds;
      steps += share * arrived.steps;
    }
    if (flush_loss == 0) flush_loss = loss;
    t.rows.push_back(
        {first.run.name(), std::format("{:.3f}", busy), std::to_string(most.drift),
         std::to_string(most.in_flight), std::to_string(most.skipped), std::format("{:.4f}", loss),
         s.flush_windows.empty() ? "-" : std::format("{:+.4f}", loss - flush_loss),
         std::format("{:.1f}", end), finite_or(to_target, 1, "-"), finite_or(steps, 0, "-")});
  }
  return t;
}

support::table make_csv(settings const& s, std::vector<run_result> const& all) {
  support::table t{"",
                   {"run", "seed", "loss", "seconds", "seconds_to_target", "drift", "weights_hash",
                    "steps_to_target"},
                   {}};
  for (auto const& r : all) {
    auto const drift = std::ranges::max_element(r.stages, {}, &stage_report::drift)->drift;
    std::uint64_t hash = 0;
    for (auto const& stage : r.stages) hash = support::mix(hash ^ stage.weights_hash);
    auto const arrived = at_target(s, r, all);
    t.rows.push_back(
        {r.run.name(), std::to_string(r.run.seed), std::format("{}", means(r).back().y),
         std::format("{:.3f}", r.losses.back().x), finite_or(arrived.seconds, 3, ""),
         std::to_string(drift), std::format("{:016x}", hash), finite_or(arrived.steps, 0, "")});
  }
  return t;
}

// The first passes of a run's first replica: a row per stage, with gaps where it waits.
std::string timeline_html(settings const& s, run_result const& r, double seconds) {
  constexpr double width = 1000, row = 22;
  std::string out = std::format(
      "<figure><figcaption>The first passes of {}: forward blue, backward green, steps "
      "red</figcaption>\n<svg viewBox=\"0 0 {} {}\">",
      r.run.name(), width, row * s.stages);
  auto const draw = [&](event const& e, double y, double height, int colour) {
    auto const pixels = std::max(2.0, width * (e.end - e.begin) / seconds - 1);
    out += std::format(
        R"svg(<rect x="{:.1f}" y="{}" width="{:.1f}" height="{}" fill="var(--series-{})"/>)svg",
        width * e.begin / seconds, y, pixels, height, colour);
  };
  for (int i = 0; i < s.stages; ++i) {
    for (auto const& e : r.stages[static_cast<std::size_t>(i)].first_events) {
      if (e.what == action::wait || e.end > seconds) continue;
      if (e.what == action::step) {
        draw(e, row * i, row - 1, 2);  // higher than the pass that follows at once
      } else {
        draw(e, row * i + 3, row - 7, e.what == action::forward ? 1 : 3);
      }
    }
  }
  return out + "</svg></figure>\n";
}

void write_report(settings const& s, std::vector<run_result> const& all,
                  std::string const& command) {
  auto const table = make_table(s, all);
  support::chart loss{.title = "Loss by time",
                      .x_label = "seconds",
                      .y_label = "nats per byte",
                      .note = "Training loss of the first seed, smoothed.",
                      .clip_start = true};
  double shown = HUGE_VAL;  // what all have events of
  for (auto const& r : all) {
    for (auto const& stage : r.stages) {
      shown = std::min(shown, std::ranges::max(stage.first_events, {}, &event::end).end);
    }
  }
  std::string timelines;
  for (auto const& r : all) {
    if (r.run.seed != s.seed) continue;
    loss.curves.push_back({r.run.name(), loss.curves.size(), support::smooth(r.losses)});
    timelines += timeline_html(s, r, shown);
  }
  std::println("{}", text(table));
  support::write_atomically(s.out / "report.html",
                            html(support::page{.program = "paci",
                                               .heading = "Pipelines with and without a flush",
                                               .body = html(table) + figure_html(loss) + timelines,
                                               .command = command}));
  std::println("Report: {}", (s.out / "report.html").string());
}

// Every rank calls it; rank 0 prints and writes.
template <class Comm>
void train_all(place<Comm> at, settings const& s, support::corpus const& text,
               std::string const& command) {
  std::vector<run> runs;
  for (std::uint64_t seed = s.seed; seed - s.seed < s.seeds; ++seed) {
    for (auto const m : s.flush_windows) runs.push_back({true, m, seed});
    for (auto const a : s.windows) runs.push_back({false, a, seed});
  }
  support::progress progress{0, std::ssize(runs), s.quiet || at.world.rank() != 0};
  std::vector<run_result> results;
  for (auto const& r : runs) {
    results.push_back(train(at, s, r, text));
    progress.update(std::ssize(results), std::format("{}, seed {}: loss {:.4f}", r.name(), r.seed,
                                                     means(results.back()).back().y));
    if (at.world.rank() > 0) continue;
    support::write_atomically(s.out / "summary.csv", csv(make_csv(s, results)));
  }
  if (at.world.rank() == 0) write_report(s, results, command);
}

#ifdef SCAPE_EXAMPLES_MPI
// Collective: a communicator of the processes of one colour, in the order of `key`.
std::optional<scape::mpi_communicator> split(int colour, int key) {
  MPI_Comm part = MPI_COMM_NULL;
  MPI_Comm_split(MPI_COMM_WORLD, colour, key, &part);
  if (part == MPI_COMM_NULL) return std::nullopt;
  scape::mpi_communicator comm(part, {.deadline = deadline});
  MPI_Comm_free(&part);
  return comm;
}

// Collective: the links of a stage, first those behind the even stages.
stage_links<scape::mpi_communicator> connect(int rank, int stages) {
  stage_links<scape::mpi_communicator> links;
  int const stage = rank % stages;
  for (int const parity : {0, 1}) {
    bool const first = stage % 2 == parity;
    bool const connected = first ? stage + 1 < stages : stage > 0;
    int const colour = connected ? (first ? rank : rank - 1) : MPI_UNDEFINED;
    (first ? links.activations_out : links.activations_in) = split(colour, stage);
    (first ? links.gradients_in : links.gradients_out) = split(colour, -stage);
  }
  return links;
}
#endif

// Keeps the windows of the runs that --schedule asks for.
void select_schedule(settings& s, bool windows_given) {
  if (s.schedule == "compare") return;
  if (s.schedule == "flush") return s.windows.clear();
  s.flush_windows.clear();
  if (s.schedule == "async") s.windows = {1};
  if (s.schedule == "paci" && !windows_given) std::erase(s.windows, 1);
}

void select_refreshes(settings& s, CLI::App const& app) {
  bool const rotates = s.training.optimizer.ends_with("lateral");
  for (auto const* option : {"--interval", "--budget"}) {
    if (rotates || app.count(option) == 0) continue;
    throw support::usage_error(std::format("{} needs a rotated Adam as the --optimizer", option));
  }
  if (s.budget == "stage-aware") s.training.budget = scape::refresh_budget::stage_aware;
}

void check(settings const& s) {
  if (s.training.damping > 0 && s.training.optimizer != "adamw") {
    throw support::usage_error("--damping needs --optimizer adamw");
  }
  if (std::ssize(s.slower) > s.stages) {
    throw support::usage_error("--slower has more factors than there are stages");
  }
  support::check(s.training.shape);
  if (s.stages > s.training.shape.layers + 2) {
    throw support::usage_error(std::format("--stages is {}; {} blocks, embedding and head are {}",
                                           s.stages, s.training.shape.layers,
                                           s.training.shape.layers + 2));
  }
  for (auto const* windows : {&s.windows, &s.flush_windows}) {
    for (auto const window : *windows) {
      if (std::ranges::count(*windows, window) > 1) {
        throw support::usage_error(
            std::format("the window {} is there twice; --seeds repeats runs", window));
      }
      if (s.training.batch % window == 0) continue;
      throw support::usage_error(
          std::format("--batch {} is not a multiple of the window {}", s.training.batch, window));
    }
  }
}

}  // namespace

int main(int argc, char** argv) {
  using support::count, support::positive, support::range;
  settings s{.corpus = SCAPE_EXAMPLES_CORPUS};
  auto& t = s.training;
  CLI::App app(
      "Trains a small GPT cut into pipeline stages, threads or processes over MPI: with a flush, "
      "and asynchronously as PACI does. All runs have the same batch per optimizer step.");
  app.add_flag(
      "--quick", s.quick,
      "four stages of a tiny model and few steps, whatever other options say: figures of no "
      "meaning");
  app.add_option("--window", s.windows, "micro-batches per step, asynchronously; a run for each")
      ->check(count());
  app.add_option("--flush-window", s.flush_windows,
                 "micro-batches per step, with a flush; a run for each")
      ->check(count());
  app.add_option("--comm", s.comm,
                 "what the stages are; mpi where mpirun started several processes")
      ->check(CLI::IsMember({"threads", "mpi"}));
  app.add_option("--stages", s.stages, "of the pipeline")->check(range(1, 256));
  app.add_option("--replicas", s.replicas, "data-parallel replicas of it")->check(range(1, 256));
  app.add_option("--seeds", s.seeds, "repeat with so many seeds")->check(range(1, 1000));
  app.add_option("--steps", t.steps, "optimizer steps per run")->check(count());
  app.add_option("--batch", t.batch, "sequences per step and replica")->check(count());
  app.add_option("--forward-ms", t.forward_ms, "minimum time of a stage's forward, per sequence")
      ->check(range(0, 1e6));
  app.add_option("--backward-ms", t.backward_ms, "minimum time of its backward, per sequence")
      ->check(range(0, 1e6));
  app.add_option("--density", t.density, "share of the parameters that replicas send per step")
      ->check(range(1e-6, 1));
  app.add_option("--lr", t.lr, "peak learning rate")->check(positive());
  app.add_option("--optimizer", t.optimizer,
                 "of every stage: AdamW, a variant of rotated Adam, or Muon")
      ->check(CLI::IsMember(
          {"adamw", "1st-unilateral", "1st-bilateral", "2nd-unilateral", "2nd-bilateral", "muon"}));
  app.add_option("--damping", t.damping, "directions that AdamW damps per matrix, such as 8")
      ->check(range(0, 32));
  app.add_option("--interval", t.refresh_interval, "steps between rotated Adam's refreshes")
      ->check(count());
  app.add_option("--budget", s.budget,
                 "of these refreshes: equal, or in proportion to a stage's drift")
      ->check(CLI::IsMember({"uniform", "stage-aware"}));
  app.add_option("--schedule", s.schedule,
                 "flush (1F1B), async (a step per micro-batch), paci, or all of them")
      ->check(CLI::IsMember({"flush", "async", "paci", "compare"}));
  app.add_option("--slower", s.slower, "factors of the first stages' minimum times")
      ->check(range(0.01, 100));
  app.add_option("--target", s.target,
                 "training loss whose time is reported [the worst final one of flush and paci]")
      ->check(positive());
  support::add_seed_option(app, s.seed);
  support::add_adam_options(app, t);
  support::add_shape_options(app, t.shape);
  app.add_option("--corpus", s.corpus, "file or folder to learn from");
  app.add_option("--out", s.out, "output folder");
  app.add_flag("--quiet", s.quiet, "no progress on stderr");
#ifdef SCAPE_EXAMPLES_MPI
  std::optional<scape::mpi_environment> mpi;  // ends after run_program has told what was wrong
#endif
  return support::run_program("paci", [&] {
    support::parse(app, argc, argv);
    if (s.quick) {
      t.shape = {.layers = 2, .width = 16, .heads = 2, .context = 16, .tied = false};
      t.steps = 40;
      t.forward_ms = t.backward_ms = 0.01;
      s.stages = 4;
    }
    select_schedule(s, app.count("--window") > 0);
    select_refreshes(s, app);
    check(s);
    auto const text = support::read_corpus(s.corpus, t.shape.context);
    auto const command = support::command_of(argc, argv);
    int const ranks = s.stages * s.replicas;
    if (s.comm == "threads") {
      std::deque<scape::thread_group> groups;  // of a stage's replicas
      for (int i = 0; i < s.stages; ++i) {
        groups.emplace_back(s.replicas, scape::thread_options{.deadline = deadline});
      }
      thread_links links(s.stages, s.replicas, deadline);
      auto const rank_main = [&](scape::thread_communicator& world) {
        auto& replicas = groups[static_cast<std::size_t>(world.rank() % s.stages)];
        train_all<scape::thread_communicator>(
            {world, replicas.communicator(world.rank() / s.stages), links.of(world.rank())}, s,
            text, command);
      };
      scape::run_threads(ranks, rank_main, {.deadline = deadline});
      return 0;
    }
#ifdef SCAPE_EXAMPLES_MPI
    mpi.emplace(argc, argv);
    scape::mpi_communicator world(MPI_COMM_WORLD, {.deadline = deadline});
    if (world.size() != ranks) {
      throw support::usage_error(std::format("{} stages times {} replicas are not {} processes",
                                             s.stages, s.replicas, world.size()));
    }
    train_all<scape::mpi_communicator>(
        {world, *split(world.rank() % s.stages, 0), connect(world.rank(), s.stages)}, s, text,
        command);
    return 0;
#else
    throw support::usage_error("--comm mpi: this program was built without -DSCAPE_MPI=ON");
#endif
  });
}
