// SPDX-License-Identifier: Apache-2.0

//! @file
//! How many more steps do Adam and rotated Adam need with delayed gradients? The experiments, and
//! the command line of these and of sync_experiment.hpp.

#include <filesystem>
#include <format>
#include <mutex>
#include <numeric>
#include <print>
#include <string>
#include <vector>

#include "delayed_training.hpp"
#include "rate_search.hpp"
#include "support/chart.hpp"
#include "support/files.hpp"
#include "support/jobs.hpp"
#include "support/options.hpp"
#include "support/progress.hpp"
#include "support/table.hpp"
#include "sync_experiment.hpp"

namespace {

using namespace basis_rotation;

struct settings {
  struct task task;
  std::vector<std::int64_t> stages = {1, 8, 32};
  std::vector<std::string> methods;  // empty: all
  std::vector<double> rates = {1e-2, 3e-3, 1e-3, 5e-4, 2e-4, 3e-2};
  std::vector<double> first_rates;  // of a search in place of `rates`: one, or one per `stages`
  std::int64_t interval = 10, budget_interval = 50;  // steps between refreshes
  std::uint64_t seed = 1, seeds = 3;
  int jobs = 1;
  std::filesystem::path corpus = SCAPE_EXAMPLES_CORPUS, out = "basis_rotation_out";
  bool quick = false, quiet = false;
  std::vector<std::string> parts = {"delay", "stashing", "budget", "sync"};
  sync_experiment sync;
  std::string wire = "float4";

  [[nodiscard]] bool wants(std::string_view part) const {
    return std::ranges::count(parts, part) > 0;
  }
  [[nodiscard]] bool wants_delays() const {
    return wants("delay") || wants("stashing") || wants("budget");
  }
  [[nodiscard]] double first_rate(std::int64_t stage_count) const {
    auto const at = std::ranges::find(stages, stage_count) - stages.begin();
    return first_rates[first_rates.size() == 1 ? 0 : static_cast<std::size_t>(at)];
  }
};

// A configuration at the learning rate that was the fastest with the first seed.
struct measurement {
  delayed_run run;
  std::vector<delayed_result> seeds = {};
  bool of_budget = false;  // belongs to the comparison of refresh budgets
  rate_search search = {};

  // The mean; none if a seed did not get there.
  [[nodiscard]] std::optional<double> steps() const {
    double sum = 0;
    for (auto const& s : seeds) sum += s.steps.value_or(HUGE_VAL);
    if (!std::isfinite(sum)) return std::nullopt;
    return sum / static_cast<double>(seeds.size());
  }
};

void measure(measurement& m, settings const& s, support::corpus const& text) {
  auto task = s.task;
  auto run = m.run;
  auto const train = [&](double lr, std::int64_t max_steps) {
    run.lr = lr;
    task.max_steps = max_steps;
    return train_with_delay(task, text, run);
  };
  if (s.first_rates.empty()) {
    for (double const lr : s.rates) m.search.try_rate(lr, s.task.max_steps, train);
  } else {
    m.search.walk(s.first_rate(run.stages), s.task.max_steps, train);
  }
  m.run.lr = m.search.best().lr;
  m.seeds = {m.search.best().result};
  while (++run.seed - s.seed < s.seeds) m.seeds.push_back(train(m.run.lr, s.task.max_steps));
}

// Every method with every number of stages; at the largest one also without weight stashing, and,
// with few refreshes, three ways to distribute them.
std::vector<measurement> make_measurements(settings const& s) {
  std::vector<measurement> all;
  auto const most = std::ranges::max(s.stages);
  for (auto const& how : methods) {
    bool const wanted = s.methods.empty() || std::ranges::count(s.methods, how.name) > 0;
    if (!wanted) continue;
    if (s.wants("delay")) {
      for (auto const p : s.stages) all.push_back({{.how = how, .stages = p}});
    }
    if (s.wants("stashing")) all.push_back({{.how = how, .stages = most, .stashing = false}});
    if (how.geometry != rotation_geometry::bilateral || !s.wants("budget")) continue;
    for (auto const budget :
         {refresh_budget::stage_aware, refresh_budget::uniform, refresh_budget::inverse}) {
      all.push_back(
          {{.how = how, .stages = most, .budget = budget, .refresh_interval = s.budget_interval},
           {},
           true});
    }
  }
  for (auto& m : all) {
    m.run.seed = s.seed;
    if (!m.of_budget) m.run.refresh_interval = s.interval;
  }
  return all;
}

std::string steps_cell(measurement const& m) {
  if (auto const steps = m.steps()) return std::format("{:.0f}", *steps);
  auto const late = std::ranges::find_if(m.seeds, [](auto const& r) { return !r.steps; });
  return std::format("({:.3f})", late->losses.back().second);
}

char const* budget_name(refresh_budget budget) {
  return std::array{"uniform", "stage-aware", "inverse"}[static_cast<std::size_t>(budget)];
}

// A row per method, a column per number of stages.
support::table steps_table(settings const& s, std::vector<measurement> const& all) {
  support::table t{
      std::format("Steps to a validation loss of {:g}, by number of stages", s.task.target),
      {"method"},
      {}};
  if (s.wants("delay")) {
    for (auto const p : s.stages) t.columns.push_back(std::format("P = {}", p));
    t.columns.emplace_back("slowdown");
  }
  if (s.wants("stashing")) t.columns.emplace_back("no stashing");
  for (auto m = all.begin(); m != all.end(); ++m) {
    if (m->of_budget) continue;
    if (t.rows.empty() || t.rows.back()[0] != m->run.how.name) {
      t.rows.push_back({std::string(m->run.how.name)});
    }
    auto& row = t.rows.back();
    row.push_back(steps_cell(*m));
    if (m->run.stashing && row.size() == 1 + s.stages.size()) {
      auto const first = (m + 1 - std::ssize(s.stages))->steps(), last = m->steps();
      row.push_back(first && last ? std::format("{:.1f}x", *last / *first) : "-");
    }
  }
  return t;
}

support::table budget_table(settings const& s, std::vector<measurement> const& all) {
  support::table t{
      std::format("A refresh every {} steps, distributed in three ways, at the most stages",
                  s.budget_interval),
      {"method", "budget", "steps"},
      {}};
  for (auto const& m : all) {
    if (!m.of_budget) continue;
    t.rows.push_back({std::string(m.run.how.name), budget_name(m.run.budget), steps_cell(m)});
  }
  return t;
}

support::table rates_table(std::vector<measurement> const& all) {
  support::table t{
      "Learning rates", {"method", "stages", "stashing", "budget", "best", "tried", "best is"}, {}};
  for (auto const& m : all) {
    auto const [low, high] = std::ranges::minmax(m.search.trials(), {}, &rate_search::trial::lr);
    t.rows.push_back({std::string(m.run.how.name), std::to_string(m.run.stages),
                      m.run.stashing ? "yes" : "no", m.of_budget ? budget_name(m.run.budget) : "-",
                      std::format("{:g}", m.run.lr), std::format("{:g} to {:g}", low.lr, high.lr),
                      m.search.best_is_inside() ? "inside" : "at the edge"});
  }
  return t;
}

// The columns that name a run, then others.
support::table csv_table(std::initializer_list<std::string> others) {
  support::table t{
      "", {"method", "stages", "stashing", "budget", "refresh_interval", "lr", "seed"}, {}};
  t.columns.insert(t.columns.end(), others);
  return t;
}

void add_row(support::table& t, delayed_run const& run, double lr, std::uint64_t seed,
             std::initializer_list<std::string> others) {
  t.rows.push_back({std::string(run.how.name), std::to_string(run.stages),
                    run.stashing ? "yes" : "no", budget_name(run.budget),
                    std::to_string(run.refresh_interval), std::format("{:g}", lr),
                    std::to_string(seed)});
  t.rows.back().insert(t.rows.back().end(), others);
}

support::table runs_table(std::vector<measurement> const& all) {
  auto t = csv_table({"steps_to_target", "last_loss", "refreshes"});
  for (auto const& m : all) {
    for (auto seed = m.run.seed; auto const& r : m.seeds) {
      add_row(t, m.run, m.run.lr, seed++,
              {r.steps ? std::format("{:.1f}", *r.steps) : "",
               std::format("{:.5f}", r.losses.back().second), std::to_string(r.refreshes)});
    }
  }
  return t;
}

// Every validation of every run, also of the rates that lost.
support::table losses_table(std::vector<measurement> const& all) {
  auto t = csv_table({"step", "loss"});
  for (auto const& m : all) {
    auto const add = [&](double lr, std::uint64_t seed, delayed_result const& r) {
      for (auto const& [step, loss] : r.losses) {
        add_row(t, m.run, lr, seed, {std::to_string(step), std::format("{:.5f}", loss)});
      }
    };
    for (auto const& trial : m.search.trials()) add(trial.lr, m.run.seed, trial.result);
    for (std::size_t i = 1; i < m.seeds.size(); ++i) add(m.run.lr, m.run.seed + i, m.seeds[i]);
  }
  return t;
}

support::chart steps_chart(std::vector<measurement> const& all) {
  support::chart c{.title = "Steps to the target by number of stages",
                   .x_label = "stages, log scale",
                   .y_label = "steps",
                   .note = "A line ends where the target was not reached.",
                   .log_x = true};
  for (auto const& m : all) {
    if (c.curves.empty() || c.curves.back().label != m.run.how.name) {
      c.curves.push_back({std::string(m.run.how.name), c.curves.size()});
    }
    auto const steps = m.steps();
    if (!steps || !m.run.stashing || m.of_budget) continue;
    c.curves.back().line.push_back({static_cast<double>(m.run.stages), *steps});
  }
  for (auto& curve : c.curves) curve.dots = curve.line;
  return c;
}

// Prints the results, and returns them as HTML.
std::string run_delays(settings const& s, support::corpus const& text) {
  auto all = make_measurements(s);
  if (all.empty()) return {};
  std::mutex mutex;
  std::int64_t done = 0;
  support::progress progress{0, std::ssize(all), s.quiet};
  support::run_jobs(all.size(), s.jobs, [&](std::size_t k) {
    auto m = all[k];
    measure(m, s, text);
    std::lock_guard const lock(mutex);
    all[k] = std::move(m);
    support::write_atomically(s.out / "runs.csv", csv(runs_table(all)));
    progress.update(++done, std::format("{}, {} stages: {} at lr {:g}", all[k].run.how.name,
                                        all[k].run.stages, steps_cell(all[k]), all[k].run.lr));
  });
  support::write_atomically(s.out / "losses.csv", csv(losses_table(all)));

  auto const note = std::format(
      "Means of {} seeds at the learning rate that was the fastest with the first one. In brackets "
      "the loss after {} steps where the target was not reached.",
      s.seeds, s.task.max_steps);
  auto body = "<p>" + note + "</p>\n";
  for (auto const& t : {steps_table(s, all), budget_table(s, all), rates_table(all)}) {
    if (t.rows.empty()) continue;
    std::println("{}", support::text(t));
    body += html(t);
  }
  std::println("{}\n", note);
  return s.wants("delay") ? body + figure_html(steps_chart(all)) : body;
}

void run_all(settings const& s, std::string const& command) {
  auto const text = support::read_corpus(s.corpus, s.task.shape.context);
  auto body = run_delays(s, text);
  if (s.wants("sync")) {
    auto const table = run_experiment(s.sync, text);
    support::write_atomically(s.out / "sync.csv", csv(table));
    std::println("{}", support::text(table));
    body += html(table);
  }
  support::write_atomically(
      s.out / "report.html",
      html(support::page{.program = "basis_rotation",
                         .heading = "Rotated Adam with delayed or sparse gradients",
                         .body = body,
                         .command = command}));
  std::println("Report: {}", (s.out / "report.html").string());
}

constexpr std::array wires = {scape::wire::float32, scape::wire::bfloat16, scape::wire::float8,
                              scape::wire::float4};

void check_delays(settings const& s, CLI::App const& app) {
  auto const& t = s.task;
  if (!s.wants_delays()) {
    for (auto const* option : {"--lr-search", "--beta2", "--weight-decay", "--clip", "--horizon"}) {
      if (app.count(option) == 0) continue;
      throw support::usage_error(
          std::format("{} needs delay, stashing or budget among the --parts", option));
    }
    return;
  }
  for (auto const p : s.stages) {
    if (p >= 1 && p <= 4 * t.shape.layers) continue;
    throw support::usage_error(std::format("--stages {}: {} layers have 1 to {} stages", p,
                                           t.shape.layers, 4 * t.shape.layers));
  }
  if (s.first_rates.size() > 1 && s.first_rates.size() != s.stages.size()) {
    throw support::usage_error(std::format("--lr-search has {} rates for {} numbers of --stages",
                                           s.first_rates.size(), s.stages.size()));
  }
  if (t.horizon > 0 && t.horizon <= t.warmup) {
    throw support::usage_error(
        std::format("--horizon {} is not beyond --warmup {}", t.horizon, t.warmup));
  }
}

// Gives the part sync the settings that all parts share.
void complete_sync(settings& s, CLI::App const& app) {
  for (auto const* option :
       {"--ranks", "--sync-lr", "--sync-steps", "--density", "--wire", "--skew"}) {
    if (s.wants("sync") || app.count(option) == 0) continue;
    throw support::usage_error(std::format("{} needs sync among the --parts", option));
  }
  auto& run = s.sync.base;
  if (app.count("--ranks") == 0) run.ranks = static_cast<int>(std::gcd(s.task.batch, run.ranks));
  if (s.task.batch % run.ranks != 0) {
    throw support::usage_error(
        std::format("--batch {} is not a multiple of --ranks {}", s.task.batch, run.ranks));
  }
  run.shape = s.task.shape;
  run.batch = s.task.batch;
  run.warmup = s.task.warmup;
  run.refresh_interval = s.interval;
  run.seed = s.seed;
  run.format = *std::ranges::find(wires, s.wire, scape::wire_name);
  s.sync.seeds = s.seeds;
  s.sync.jobs = s.jobs;
  s.sync.quiet = s.quiet;
  std::vector<std::string> const usual = {"adam", "2nd-bilateral", "muon"};
  for (auto const& name : s.methods.empty() ? usual : s.methods) {
    s.sync.methods.push_back(method_named(name));
  }
}

}  // namespace

int main(int argc, char** argv) {
  using support::count, support::positive, support::range;
  settings s;
  auto& t = s.task;
  CLI::App app(
      "Trains a small GPT with the delayed gradients of an asynchronous pipeline, with Adam "
      "and with rotated Adam, and counts the steps to a validation loss. Then trains it "
      "data-parallel, with sparse gradients and updates.");
  std::vector<std::string> names;
  for (auto const& m : methods) names.emplace_back(m.name);
  app.add_flag("--quick", s.quick,
               "a tiny model and few steps, whatever other options say: figures of no meaning");
  app.add_option("--parts", s.parts, "experiments to run")->check(CLI::IsMember(s.parts));
  app.add_option("--methods", s.methods, "to compare [all; in sync adam, 2nd-bilateral and muon]")
      ->check(CLI::IsMember(names));
  app.add_option("--stages", s.stages, "numbers of pipeline stages, the first one for comparison");
  app.add_option("--lr", s.rates, "learning rates to try")->check(positive());
  app.add_option(
         "--lr-search", s.first_rates,
         "delays: a rate, or one per --stages, to halve and double until the best is inside")
      ->check(positive())
      ->excludes("--lr");
  app.add_option("--seeds", s.seeds, "runs at the fastest learning rate")->check(range(1, 1000));
  app.add_option("--target", t.target, "validation loss to reach")->check(positive());
  app.add_option("--max-steps", t.max_steps, "of a run that does not reach it")
      ->check(range(1, 1e9));
  app.add_option("--interval", s.interval, "steps between refreshes of a basis")->check(count());
  app.add_option("--budget-interval", s.budget_interval,
                 "the same where refresh budgets are compared")
      ->check(count());
  app.add_option("--warmup", t.warmup, "steps with a rising learning rate")->check(count());
  app.add_option("--validate-every", t.validate_every, "steps between validations")->check(count());
  app.add_option("--beta2", t.beta2, "delays: decay of the second moment")
      ->check(range(0, 0.9999999));
  app.add_option("--weight-decay", t.weight_decay, "delays: decoupled weight decay")
      ->check(range(0, 1e6));
  app.add_option("--clip", t.clip, "delays: limit of each stage's gradient norm, 0 for none")
      ->check(range(0, 1e30));
  app.add_option("--horizon", t.horizon,
                 "delays: the step at which a cosine ends at a tenth of the rate, 0 for none")
      ->check(range(0, 1e9));
  app.add_option("--ranks", s.sync.base.ranks, "sync: data-parallel ranks, which share the batch")
      ->check(range(1, 256));
  app.add_option("--sync-steps", s.sync.base.steps, "sync: steps per run")->check(count());
  app.add_option("--sync-lr", s.sync.rates, "sync: peak learning rates to try")->check(positive());
  app.add_option("--density", s.sync.densities, "sync: fractions of gradients and updates to send")
      ->check(range(1e-6, 1));
  app.add_option("--wire", s.wire, "sync: their wire format")
      ->check(CLI::IsMember({"float32", "bfloat16", "float8", "float4"}));
  support::add_seed_option(app, s.seed);
  support::add_shape_options(app, t.shape);
  app.add_option("--batch", t.batch, "sequences per step")->check(count());
  app.add_option("--jobs", s.jobs, "runs at a time")->check(range(1, 1000));
  app.add_option("--corpus", s.corpus, "file or folder to learn from");
  app.add_option("--skew", s.sync.skew, "sync: files or folders with a kind of text for each rank")
      ->excludes("--corpus");
  app.add_option("--out", s.out, "output folder");
  app.add_flag("--quiet", s.quiet, "no progress on stderr");
  return support::run_program("basis_rotation", [&] {
    support::parse(app, argc, argv);
    if (s.quick) {
      t.shape = {.layers = 2, .width = 16, .heads = 2, .context = 16, .tied = false};
      t.batch = 4;
      if (app.count("--warmup") == 0) t.warmup = 5;
      t.target = 3.6;
      t.max_steps = 60;
      t.validation_rows = 16;
      s.stages = {1, 8};
      s.rates = {0.01, 0.02};
      s.seeds = 2;
      s.sync.base.validation_rows = 16;
      if (app.count("--sync-steps") == 0) s.sync.base.steps = 20;
    }
    support::check(t.shape);
    complete_sync(s, app);
    check_delays(s, app);
    run_all(s, support::command_of(argc, argv));
    return 0;
  });
}
