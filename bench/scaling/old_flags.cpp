// SPDX-License-Identifier: Apache-2.0
#include "old_flags.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <string>
#include <utility>
#include <vector>

#include <scape/cost_model.hpp>

#include "support/files.hpp"

namespace scaling {
namespace {

using support::table;
using support::usage_error;

constexpr char const* what_it_is =
    "A model, not a measurement: nothing here was timed. These flags select the model of release "
    "0.2a, scape::cost_model: AdamS, flat sync, 16- and 32-bit values, and nothing overlaps but "
    "the mask's all-gather. Compare it only with itself, such as with --offload 0.";
constexpr std::array later_options = {"--flat",           "--block-length", "--kernel-efficiency",
                                      "--peer-latency",   "--buckets",      "--delay",
                                      "--round-trip",     "--contention",   "--separate-tensors",
                                      "--damping",        "--channels",     "--micro-batches",
                                      "--transport",      "--pcie",         "--nccl-contention",
                                      "--staged-weights", "--float-sums",   "--window"};

// Seconds of forward and backward of a token on one rank.
double token_compute(settings const& s) { return 6 * static_cast<double>(s.elements) / s.flops; }

step_prediction in_todays_phases(scape::step_prediction const& old) {
  step_prediction p{
      .ranks = old.ranks, .density = old.density, .bytes = old.bytes, .compute = 1e3 * old.compute};
  auto& ms = p.milliseconds;
  ms.check = 1e3 * old.control;
  ms.reduce_scatter = 1e3 * (old.pack + old.reduce_scatter);
  ms.rebuild = 1e3 * old.rebuild;
  ms.all_gather = 1e3 * (old.all_gather + old.scatter);
  ms.select = 1e3 * old.select;
  ms.mask = 1e3 * old.mask;
  return p;
}

std::vector<run> sweep(settings const& s, scape::cost_model_options const& cost, int from, int to) {
  std::vector<run> runs{{"dense", {}}};
  for (double const d : s.densities) runs.push_back({fmt::format("SCAPE {:.6g} %", 100 * d), {}});
  for (int const p : rank_counts(from, to)) {
    auto const model = scape::cost_model(cost).strong_scaled(1, p);
    runs[0].steps.push_back(in_todays_phases(model.dense(s.elements, p)));
    for (std::size_t i = 0; i < s.densities.size(); ++i) {
      runs[i + 1].steps.push_back(in_todays_phases(model.sparse(s.elements, p, s.densities[i])));
    }
  }
  return runs;
}

namespace paper {

// arXiv 2607.01678. Its summaries name neither the sparsity nor the ranks that the efficiencies
// refer to; the speedup is "up to".
constexpr int ranks = 64;
constexpr double dense_efficiency = 0.1758, sparse_efficiency = 0.5504, step_speedup = 3.26;
constexpr double density = 0.01;

// Published for a GH200, GB/s: host to device, and back.
constexpr double to_device = 375, to_host = 297;

struct solution {
  int reference;  // ranks that the efficiencies refer to
  scape::cost_model_options cost;
  scape::step_prediction dense_reference = {}, dense = {}, sparse_reference = {}, sparse = {};

  [[nodiscard]] double speedup() const { return scape::speedup(dense, sparse); }
};

scape::step_prediction dense_step(settings const& o, scape::cost_model_options const& cost, int p) {
  return scape::cost_model(cost).strong_scaled(1, p).dense(o.elements, p);
}
scape::step_prediction sparse_step(settings const& o, scape::cost_model_options const& cost,
                                   int p) {
  return scape::cost_model(cost).strong_scaled(1, p).sparse(o.elements, p, density);
}

// With T(P) = compute / P + sync(P), the efficiency T(P0) P0 / (T(P) P) is solved for compute.
double fitted_compute(settings const& o, scape::cost_model_options cost, int reference) {
  cost.compute = 0;
  auto const sync = [&](int p) { return p * dense_step(o, cost, p).total(); };
  return (dense_efficiency * sync(ranks) - sync(reference)) / (1 - dense_efficiency);
}

// Nothing where no choice of the two parameters gives both efficiencies.
std::optional<solution> solve(settings const& o, scape::cost_model_options const& cost,
                              int reference) {
  solution s{.reference = reference, .cost = cost};
  s.cost.compute = fitted_compute(o, s.cost, reference);
  if (!(s.cost.compute > 0)) return std::nullopt;
  auto const efficiency = [&](double bandwidth) {
    s.cost.offload_bandwidth = bandwidth;
    return scape::scaling_efficiency(sparse_step(o, s.cost, reference),
                                     sparse_step(o, s.cost, ranks));
  };
  double low = 1e6, high = 1e16;  // bytes per second; more of them never cost efficiency
  if (efficiency(low) > sparse_efficiency || efficiency(high) < sparse_efficiency) {
    return std::nullopt;
  }
  while (high / low > 1 + 1e-12) {
    auto const middle = std::sqrt(low * high);
    (efficiency(middle) < sparse_efficiency ? low : high) = middle;
  }
  s.cost.offload_bandwidth = high;
  s.dense_reference = dense_step(o, s.cost, reference);
  s.dense = dense_step(o, s.cost, ranks);
  s.sparse_reference = sparse_step(o, s.cost, reference);
  s.sparse = sparse_step(o, s.cost, ranks);
  return s;
}

std::string percent(double share) { return fmt::format("{:.2f} %", 100 * share); }

table figure_table(solution const& s) {
  auto const dense = scape::scaling_efficiency(s.dense_reference, s.dense);
  auto const sparse = scape::scaling_efficiency(s.sparse_reference, s.sparse);
  return {fmt::format("Llama-1.8B on {} GPUs: the paper's figures and the model's", ranks),
          {"figure", "paper", "model", "how"},
          {{"dense: strong-scaling efficiency", percent(dense_efficiency), percent(dense),
            "fitted by the compute"},
           {"SCAPE: strong-scaling efficiency", percent(sparse_efficiency), percent(sparse),
            "fitted by the offload bandwidth"},
           {"SCAPE over dense, per step", fmt::format("{:.2f}x", step_speedup),
            fmt::format("{:.2f}x", s.speedup()), "predicted"}}};
}

table reference_table(settings const& o, std::vector<solution> const& solutions) {
  table t{"Model for each number of ranks that the efficiencies may refer to",
          {"reference ranks", "compute, rank-s", "batch, tokens", "offload, GB/s",
           "SCAPE/dense time there", "predicted speedup"},
          {}};
  for (auto const& s : solutions) {
    t.rows.push_back(
        {std::to_string(s.reference), fmt::format("{:.3f}", s.cost.compute),
         fmt::format("{:.0f}", s.cost.compute / token_compute(o)),
         fmt::format("{:.0f}", 1e-9 * s.cost.offload_bandwidth),
         fmt::format("{:.3f}", 1 / scape::speedup(s.dense_reference, s.sparse_reference)),
         fmt::format("{:.2f}x", s.speedup())});
  }
  return t;
}

std::vector<std::string> notes(settings const& o, solution const& s) {
  constexpr char const* method =
      "Two parameters, the compute of the batch and the rate at which the offloaded residual "
      "streams, are solved for so that the two efficiencies come out as in the paper; the speedup "
      "per step is then a prediction.";
  constexpr char const* assumed =
      "Assumed: 99 % sparsity, nothing overlaps but the mask's all-gather, the network gives its "
      "data-sheet bandwidth. Other sets of parameters give the same figures.";
  auto const ratio = sparse_efficiency / dense_efficiency;
  return {
      method,
      fmt::format(
          "The efficiencies differ by {:.2f}x, the steps by {:.2f}x (the paper says: up to). Each "
          "efficiency is T(P0) P0 / (T({}) {}) of its own run, so the speedup is their ratio times "
          "T(P0) dense / T(P0) SCAPE: if all three are of one pair of runs, SCAPE is {:.1f} % "
          "faster already on the P0 reference ranks. On one rank, where dense has nothing to "
          "exchange, it is not (see the table); so P0 is above 1.",
          ratio, step_speedup, ranks, ranks, 100 * (1 - ratio / step_speedup)),
      fmt::format(
          "The paper's summaries do not name P0. Of those listed, {} is the one whose prediction "
          "is nearest to {:.2f}x and is used below. This third choice makes the agreement a test "
          "of consistency rather than a forecast; the table shows what the others give.",
          s.reference, step_speedup),
      fmt::format("Are the fitted values plausible? The compute is that of {:.0f} tokens per step "
                  "at {:.0f} TFLOP/s per GPU. The residual streams at {:.0f} GB/s, reads and "
                  "writes together; a GH200's host link was measured at {:.0f} to the device and "
                  "{:.0f} back, which is {:.0f} one after the other and {:.0f} both at once.",
                  s.cost.compute / token_compute(o), 1e-12 * o.flops,
                  1e-9 * s.cost.offload_bandwidth, to_device, to_host,
                  2 / (1 / to_device + 1 / to_host), to_device + to_host),
      assumed};
}

// Solves for the compute of the batch and the bandwidth of the offloaded residual that give the
// paper's two efficiencies, and predicts the speedup per step.
prediction reproduce(settings const& o, scape::cost_model_options const& cost) {
  std::vector<solution> solutions;
  for (int const reference : {1, 2, 4, 8}) {
    if (auto const s = solve(o, cost, reference)) solutions.push_back(*s);
  }
  if (solutions.empty()) {
    throw usage_error(
        "--paper: with these parameters no compute and offload bandwidth give the paper's "
        "efficiencies");
  }
  auto const best = *std::ranges::min_element(solutions, {}, [](solution const& s) {
    return std::abs(std::log(s.speedup() / step_speedup));
  });
  prediction p{notes(o, best),
               {figure_table(best), reference_table(o, solutions)},
               o.assumptions,
               sweep(o, best.cost, best.reference, ranks)};
  p.notes.insert(p.notes.begin(), what_it_is);
  auto const add = [&](char const* what, std::string value, char const* basis) {
    p.assumptions.push_back({"--paper", what, std::move(value), basis});
  };
  add("rank-seconds of compute per step", fmt::format("{:.4f}", best.cost.compute),
      "fitted to the dense efficiency");
  add("GB/s to and from the host, together, of the residual",
      fmt::format("{:.1f}", 1e-9 * best.cost.offload_bandwidth), "fitted to SCAPE's efficiency");
  add("reference ranks", std::to_string(best.reference), "chosen by the predicted speedup");
  return p;
}

}  // namespace paper
}  // namespace

void old_flags::add_to(support::command_line& options) {
  options.add_hidden("--paper", &paper_);
  options.add_hidden("--offload", &offload_gb_, support::range(0, 1e290));
  options.add_hidden("--value-bytes", &value_bytes_, support::one_of({"2", "4"}));
  options.add_hidden("--parameter-bytes", &parameter_bytes_, support::one_of({"2", "4"}));
  for (auto const* fixed :
       {"--parameters", "--tokens", "--offload", "--density", "--from", "--to"}) {
    options.excludes(fixed, "--paper");
  }
}

void old_flags::apply(support::command_line const& options, settings& s) const {
  if (!needs_old_model()) {
    if (value_bytes_ || parameter_bytes_) {
      s.format = value_bytes_ == 2 ? scape::wire::bfloat16 : scape::wire::float32;
    }
    return;
  }
  if (offload_gb_ > 0 && offload_gb_ < 1e-9) {  // so that no time becomes infinite
    throw usage_error(
        "--offload: expected 1e-9 or more, or 0 for a residual in the device's memory");
  }
  auto const remove = [&](std::string const& option) {
    std::erase_if(s.assumptions, [&](assumption const& a) { return a.option == option; });
  };
  for (auto const* option : later_options) {
    if (options.given(option)) {
      throw usage_error(
          fmt::format("{} is not in the model that --paper, --offload and unequal --value-bytes "
                      "and --parameter-bytes select",
                      option));
    }
    remove(option);
  }
  if (paper_) remove("--tokens");
  if (!options.given("--density")) s.densities = {0.1, 0.01};
  for (auto& a : s.assumptions) {
    if (a.option == "--route" && a.basis != "command line")
      a.basis = "assumed; NCCL's default for large messages";
  }
  auto const add = [&](char const* option, char const* what, double value) {
    s.assumptions.push_back({option, what, fmt::format("{:g}", value),
                             options.given(option) ? "command line" : "assumed"});
  };
  add("--value-bytes", "bytes of a value of the reduce-scatter", value_bytes_.value_or(4));
  add("--parameter-bytes", "bytes of a parameter of the all-gather", parameter_bytes_.value_or(4));
  if (offload_gb_)
    add("--offload", "GB/s to and from the host, together, of the residual; 0: none", *offload_gb_);
}

prediction old_flags::predict(settings const& s) const {
  auto const& network = s.on.network;
  scape::cost_model_options cost{
      .compute = s.on.compute,
      .memory_bandwidth = s.on.memory_bandwidth,
      .network = {network.link, network.way, network.ranks_per_node, network.inside},
      .lag = s.lag,
      .gradient_bytes = s.on.gradient_bytes,
      .value_bytes = value_bytes_.value_or(4),
      .parameter_bytes = parameter_bytes_.value_or(4)};
  if (paper_) return paper::reproduce(s, cost);
  if (auto const gb = offload_gb_.value_or(0); gb > 0) cost.offload_bandwidth = 1e9 * gb;
  return {{what_it_is}, {}, s.assumptions, sweep(s, cost, s.from, s.to)};
}

}  // namespace scaling
