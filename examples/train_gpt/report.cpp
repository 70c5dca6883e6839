// SPDX-License-Identifier: Apache-2.0
#include "report.hpp"

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <format>
#include <iterator>
#include <limits>
#include <sstream>
#include <utility>

#include "support/chart.hpp"
#include "support/files.hpp"
#include "support/table.hpp"

namespace train_gpt {
namespace {

bool is_adamw(run_result const& r) { return r.name.find("adamw") != r.name.npos; }
double validation_of(run_result const& r) {
  return r.steps.empty() ? std::numeric_limits<double>::quiet_NaN() : r.steps.back().validation;
}
double bytes_per_step(run_result const& r) {
  double sum = 0;
  for (auto const& s : r.steps) sum += static_cast<double>(s.sync.bytes.total());
  return sum / static_cast<double>(r.steps.size());
}
double last_bytes(run_result const& r) {
  return r.steps.empty() ? 0 : static_cast<double>(r.steps.back().sync.bytes.total());
}

// The mean over the seeds of what `f` says of the runs of this name; NaN without one.
template <class F>
double mean(std::vector<run_result> const& results, std::string const& name, F const& f) {
  double sum = 0, count = 0;
  for (auto const& r : results) {
    if (r.name != name) continue;
    sum += f(r);
    ++count;
  }
  return sum / count;
}

// A row per name, against the dense run of the same rule.
support::table make_table(std::vector<run_result> const& results) {
  support::table t{
      results[0].seed == results.back().seed ? "Runs" : "Runs, as means over the seeds",
      {"run", "validation loss", "vs. dense", "mean bytes", "of dense", "last step", "of dense"},
      {}};
  auto const number = [](std::format_string<double&> format, double x) {
    return std::isfinite(x) ? std::format(format, x) : "-";
  };
  for (auto const& r : results) {
    if (std::ranges::find(t.rows, r.name, [](auto const& row) { return row[0]; }) != t.rows.end()) {
      continue;
    }
    auto const* const dense = is_adamw(r) ? "dense-adamw" : "dense-adams";
    auto const both = [&](auto const& f) {
      return std::pair(mean(results, r.name, f), mean(results, dense, f));
    };
    auto const [loss, dense_loss] = both(validation_of);
    auto const [bytes, dense_bytes] = both(bytes_per_step);
    auto const [last, dense_last] = both(last_bytes);
    t.rows.push_back({r.name, number("{:.4f}", loss), number("{:+.4f}", loss - dense_loss),
                      number("{:.0f}", bytes), number("{:.2f} %", 100 * bytes / dense_bytes),
                      number("{:.0f}", last), number("{:.2f} %", 100 * last / dense_last)});
  }
  return t;
}

support::table make_csv(std::vector<run_result> const& results) {
  support::table t{"",
                   {"run", "seed", "status", "steps", "validation_loss", "bytes_per_step",
                    "bytes_last_step", "weights_hash"},
                   {}};
  for (auto const& r : results) {
    t.rows.push_back({r.name, std::format("{}", r.seed), r.finished ? "finished" : "interrupted",
                      std::format("{}", r.steps.size()), std::format("{}", validation_of(r)),
                      std::format("{}", bytes_per_step(r)), std::format("{}", last_bytes(r)),
                      std::format("{:016x}", r.weights_hash)});
  }
  return t;
}

// Has a row per run and seed, and a column per step at which the first run was evaluated.
support::table make_seeds_table(std::vector<run_result> const& results) {
  support::table t{"Validation loss by step", {"run", "seed"}, {}};
  for (auto const& r : results) t.rows.push_back({r.name, std::format("{}", r.seed)});
  for (auto const& evaluated : results[0].steps) {
    if (!std::isfinite(evaluated.validation)) continue;
    t.columns.push_back(std::format("{}", evaluated.step));
    for (std::size_t i = 0; i < results.size(); ++i) {
      auto const own = std::ranges::find(results[i].steps, evaluated.step, &step_record::step);
      bool const has_loss = own != results[i].steps.end() && std::isfinite(own->validation);
      t.rows[i].push_back(has_loss ? std::format("{:.4f}", own->validation) : "-");
    }
  }
  return t;
}

// Draws every seed of one rule's runs. The runs of one name share a colour.
std::string steps_chart_html(std::vector<run_result> const& results, bool adamw) {
  support::chart c{
      .title = adamw ? "AdamW: loss by step" : "AdamS: loss by step",
      .x_label = "step",
      .y_label = "nats per byte",
      .note = "Lines: each seed's training loss, smoothed. Dots: loss on held-out text.",
      .clip_start = true};
  for (auto const& r : results) {
    if (is_adamw(r) != adamw) continue;
    auto const same = std::ranges::find(c.curves, r.name, &support::series::label);
    support::series curve{r.name, same == c.curves.end() ? c.curves.size() : same->colour};
    for (auto const& s : r.steps) {
      auto const step = static_cast<double>(s.step);
      curve.line.push_back({step, s.loss});
      if (std::isfinite(s.validation)) curve.dots.push_back({step, s.validation});
    }
    curve.line = support::smooth(curve.line);
    c.curves.push_back(std::move(curve));
  }
  return c.curves.empty() ? "" : figure_html(c);
}

// Of one rule's runs with the first seed.
std::string chart_html(std::vector<run_result> const& results, bool adamw) {
  support::chart c{
      .title = adamw ? "AdamW: loss by bytes received" : "AdamS: loss by bytes received",
      .x_label = "bytes received by one rank, log scale",
      .y_label = "nats per byte",
      .note = "Line: training loss, smoothed. Dots: loss on held-out text.",
      .log_x = true,
      .clip_start = true};
  for (auto const& r : results) {
    if (r.seed != results[0].seed || is_adamw(r) != adamw) continue;
    support::series curve{r.name, c.curves.size()};
    double bytes = 0;
    for (auto const& s : r.steps) {
      bytes += static_cast<double>(s.sync.bytes.total());
      curve.line.push_back({bytes, s.loss});
      if (std::isfinite(s.validation)) curve.dots.push_back({bytes, s.validation});
    }
    curve.line = support::smooth(curve.line);
    if (bytes > 0) c.curves.push_back(std::move(curve));
  }
  return c.curves.empty() ? "" : figure_html(c);
}

}  // namespace

void write_curve(std::filesystem::path const& path, std::vector<step_record> const& steps) {
  std::string out =
      "step,loss,validation_loss,lr,density,bytes_values,bytes_weights,bytes_mask,bytes_control,"
      "gradient_norm,skipped\n";
  for (auto const& s : steps) {
    auto const& b = s.sync.bytes;
    std::format_to(std::back_inserter(out), "{},{},{},{},{},{},{},{},{},{},{:d}\n", s.step, s.loss,
                   s.validation, s.lr, s.sync.density, b.values, b.weights, b.mask, b.control,
                   s.sync.gradient_norm, s.sync.skipped);
  }
  support::write_atomically(path, out);
}

std::vector<step_record> read_curve(std::filesystem::path const& path, std::int64_t count) {
  std::istringstream in(support::read_file(path));
  std::string line;
  std::getline(in, line);
  std::vector<step_record> steps;
  while (std::ssize(steps) < count && std::getline(in, line)) {
    auto& s = steps.emplace_back();
    auto& b = s.sync.bytes;
    int skipped = 0;
    std::sscanf(line.c_str(), "%ld,%lf,%lf,%lf,%lf,%ld,%ld,%ld,%ld,%lf,%d", &s.step, &s.loss,
                &s.validation, &s.lr, &s.sync.density, &b.values, &b.weights, &b.mask, &b.control,
                &s.sync.gradient_norm, &skipped);
    s.sync.skipped = skipped != 0;
  }
  return steps;
}

std::string write_report(std::filesystem::path const& folder,
                         std::vector<run_result> const& results, std::string const& about,
                         std::string const& command) {
  auto const table = make_table(results), seeds = make_seeds_table(results);
  support::write_atomically(folder / "summary.csv", csv(make_csv(results)));
  auto body = "<p>" + support::escape_html(about) + "</p>\n" + html(table) +
              steps_chart_html(results, false) + steps_chart_html(results, true) + html(seeds) +
              chart_html(results, false) + chart_html(results, true);
  support::write_atomically(folder / "report.html",
                            html(support::page{.program = "train_gpt",
                                               .heading = "Dense and sparse sync of a small GPT",
                                               .body = std::move(body),
                                               .command = command}));
  return results[0].seed == results.back().seed ? text(table) : text(seeds) + "\n" + text(table);
}

}  // namespace train_gpt
