// SPDX-License-Identifier: Apache-2.0

//! @file
//! Predicts how dense and sparse optimizer sync scale with the number of ranks.

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <filesystem>
#include <format>
#include <map>
#include <print>
#include <string>
#include <utility>
#include <vector>

#include "cluster_model.hpp"
#include "delay_model.hpp"
#include "settings.hpp"
#include "support/chart.hpp"
#include "support/files.hpp"
#include "support/options.hpp"
#include "support/table.hpp"

namespace {

using namespace scaling;
using support::table;
using support::usage_error;

constexpr char const* what_it_is =
    "A model, not a measurement: nothing here was timed. The global batch stays the same, so the "
    "compute of a rank falls with their number. Dense training overlaps its collectives with the "
    "backward and forward passes. So does scape with --buckets or --delay; otherwise it overlaps "
    "only the mask's all-gather. No communicator implements --route grid.";

settings parse_settings(int argc, char const* const* argv) {
  settings s;
  // In the units of data sheets.
  double link_gbits = 400, link_us = 14, inside_gbits = 2880, inside_us = 3.4, memory_gb = 3400;
  double peer_us = 1, round_trip_ms = 0, pcie_gb = 50, window_mb = stock_window_mb;
  s.on.instruction_rate = 33.5e12;
  s.on.network.channels = scape::detail::nccl_most_channels;
  std::string way = "tree", transport = "nccl";
  std::map<std::string, route> const routes{{"ring", route::ring},
                                            {"direct", route::direct},
                                            {"tree", route::tree},
                                            {"grid", route::grid}};

  CLI::App app(
      "Predicts the strong scaling of dense and sparse optimizer sync, and leaves scaling.csv and "
      "scaling.html in the output folder. It is a model: nothing is timed.");
  auto const rate = support::range(1e-9, 1e300);  // no less, so that no time becomes infinite
  auto const latency = support::range(0, 1e9);

  // Every number is listed in the output with where it comes from.
  std::vector<assumption> listed;
  auto const add = [&](std::string const& option, auto& to, char const* what, char const* basis,
                       CLI::Validator const& check) {
    app.add_option(option, to, what)->check(check);
    listed.push_back({option, what, "", basis});
  };
  add("--parameters", s.elements, "parameters", "the paper's Llama-1.8B", support::range(1, 1e15));
  add("--tokens", s.tokens, "tokens of the global batch", "assumed", support::range(1, 1e15));
  add("--flops", s.flops, "FLOP/s of a rank, achieved",
      "assumed: 40 % of an H100's 989 TFLOP/s in bf16", rate);
  add("--link", link_gbits, "Gbit/s of a rank between nodes, each way",
      "data sheet of NDR InfiniBand", rate);
  add("--latency", link_us, "us per message between nodes",
      "NCCL's own model of a ring, protocol Simple", latency);
  add("--round-trip", round_trip_ms, "ms of a round trip between nodes, on top of that",
      "assumed: one site", latency);
  add("--route", way, "how blocks travel: ring, direct, tree or grid (two hops)",
      "assumed: logarithmic latency, as with NCCL's PAT",
      CLI::IsMember({"ring", "direct", "tree", "grid"}));
  add("--peer-latency", peer_us, "us of an all-to-all per peer in another node", "assumed",
      latency);
  add("--ranks-per-node", s.on.network.ranks_per_node, "ranks per node",
      "GH200 nodes of TACC Vista", support::count());
  add("--inside-link", inside_gbits, "Gbit/s of a rank within a node, each way",
      "assumed: NCCL reaches 360 of NVLink 4's 450 GB/s", rate);
  add("--inside-latency", inside_us, "us per message within a node",
      "NCCL's own model of a ring, protocol Simple", latency);
  add("--memory", memory_gb, "GB/s of device memory", "published STREAM of a GH200", rate);
  add("--kernel-efficiency", s.on.kernel_efficiency, "fraction of it that scape's kernels reach",
      "assumed; dense AdamW reaches all", support::range(0.01, 1));
  add("--block-length", s.shape.block_length, "neighbours that are selected together",
      "the default", CLI::IsMember({"1", "8", "16"}));
  add("--gradient-bytes", s.on.gradient_bytes, "bytes of a gradient element",
      "assumed: bf16 gradients", CLI::IsMember({"2", "4"}));
  add("--lag", s.lag, "steps between choosing a mask and using it", "the paper",
      support::range(0, 1000));
  add("--buckets", s.buckets, "buckets of scape's overlapped step; 0: no overlap", "the default",
      support::range(0, 1e5));
  add("--delay", s.delay, "steps by which scape applies its changes late", "the default",
      CLI::IsMember({"0", "1"}));
  add("--damping", s.damping, "damped directions of each matrix; 8 is recommended", "the default",
      support::range(0, scape::max_damping));
  add("--instruction-rate", s.on.instruction_rate, "thread instructions per second, at the peak",
      "data sheet of an H100: 67 TFLOP/s in fp32", rate);
  add("--matrix-rows", s.on.matrix_rows, "rows of a damped matrix", "assumed", support::count());
  add("--micro-batches", s.on.micro_batches, "gradients that flat buckets take in per step",
      "assumed", support::count());
  add("--channels", s.on.network.channels, "NCCL's channels at most; its default on sockets is 2",
      "the limit of scape's own communicators on a slow link",
      CLI::IsMember({"1", "2", "4", "8", "16", "32", "64"}));
  add("--contention", s.on.contention, "share of a side stream's kernel time that compute loses",
      "assumed: all of it", support::range(0, 1));
  add("--nccl-contention", s.on.nccl_contention,
      "share of an NCCL kernel's time that compute loses",
      "assumed: 70 % matmuls, which take twice as long beside it", support::range(0, 1));
  add("--transport", transport, "what carries the sparse messages: nccl or host", "the default",
      CLI::IsMember({"nccl", "host"}));
  add("--pcie", pcie_gb, "GB/s of copies between a GPU and pinned memory",
      "assumed: PCIe 5.0 x16, for each GPU", rate);
  add("--window", window_mb, "MB per round trip on each of the host's connections",
      "Linux's default TCP buffers", rate);
  app.add_option("--density", s.densities, "densities of the sparse runs")
      ->check(support::range(1e-9, 1));
  app.add_flag("--flat", s.flat, "sparse among all ranks, in place of hierarchical sync");
  app.add_flag("--separate-tensors", s.on.separate_tensors,
               "with hierarchical buckets: copy the gradients, which are not flat");
  app.add_flag("--float-sums", s.on.float_sums,
               "with hierarchical buckets: reduce-scatter 16-bit gradients as floats");
  app.add_flag("--staged-weights", s.on.staged_weights,
               "with hierarchical sync: all-gather the weights through a buffer, against aborts");
  app.add_option("--from", s.from, "ranks of the smallest run, the reference")
      ->check(support::range(1, 1 << 20));
  app.add_option("--to", s.to, "ranks of the largest run")->check(support::range(1, 1 << 20));
  app.add_option("--out", s.out, "output folder");
  support::parse(app, argc, argv);
  if (s.to < s.from) {
    throw usage_error(std::format("--to {} is less than --from {}", s.to, s.from));
  }
  if (s.buckets > 0 && s.lag == 0) throw usage_error("--buckets needs a --lag of 1 or more");
  if (s.delay > 0 && s.lag != 1) throw usage_error("--delay needs a --lag of 1");
  bool const overlaps = s.buckets > 0 || s.delay > 0;
  if (!overlaps && app.count("--contention") > 0) {
    throw usage_error("--contention needs --buckets or --delay");
  }
  bool const hierarchical = !s.flat && s.on.network.ranks_per_node > 1;
  bool const node_buckets = s.buckets > 0 && hierarchical;
  if (s.on.separate_tensors && !node_buckets) {
    throw usage_error("--separate-tensors needs --buckets and hierarchical sync");
  }
  if (s.on.float_sums && !node_buckets)
    throw usage_error("--float-sums needs --buckets and hierarchical sync");
  if (s.on.staged_weights && !hierarchical)
    throw usage_error("--staged-weights needs hierarchical sync");
  bool const through_host = transport == "host";
  for (std::string const option : {"--pcie", "--window"}) {
    if (through_host) break;
    if (app.count(option) > 0) throw usage_error(option + " needs --transport host");
    std::erase_if(listed, [&](assumption const& a) { return a.option == option; });
  }
  bool const host_peers = through_host && app.count("--peer-latency") == 0;
  if (host_peers) peer_us = host_us_per_peer;
  if (through_host && app.count("--channels") > 0)
    throw usage_error("--channels needs --transport nccl");
  bool const flat_buckets = s.buckets > 0 && !node_buckets;
  if (s.on.micro_batches > 1 && !flat_buckets)
    throw usage_error("--micro-batches needs --buckets and flat sync");
  for (std::string const option : {"--instruction-rate", "--matrix-rows"}) {
    if (s.damping > 0) break;
    if (app.count(option) > 0) throw usage_error(option + " needs --damping");
    std::erase_if(listed, [&](assumption const& a) { return a.option == option; });
  }
  if (s.densities.size() > 4) throw usage_error("--density: at most 4 fit into a chart");

  auto const per_byte = [](double gbits) { return 8 / (1e9 * gbits); };
  s.on.compute = 6 * static_cast<double>(s.elements) * static_cast<double>(s.tokens) / s.flops;
  s.on.weight_bytes = s.on.gradient_bytes;
  s.on.memory_bandwidth = 1e9 * memory_gb;
  s.on.network.link = {1e-6 * link_us, per_byte(link_gbits)};
  s.on.network.inside = {1e-6 * inside_us, per_byte(inside_gbits)};
  s.on.network.per_peer = 1e-6 * peer_us;
  s.on.network.round_trip = 1e-3 * round_trip_ms;
  s.on.network.through_host = through_host;
  s.on.network.pcie = 1 / (1e9 * pcie_gb);
  s.on.network.tcp.window = 1e6 * window_mb;
  s.on.network.way = routes.at(way);
  for (auto& a : listed) {
    if (a.option.starts_with("--inside") && s.on.network.ranks_per_node == 1) continue;
    if (a.option == "--contention" && !overlaps) continue;
    if (a.option == "--micro-batches" && !flat_buckets) continue;
    if (a.option == "--channels" && through_host) continue;
    a.value = app.get_option(a.option)->as<std::string>();
    if (app.count(a.option) > 0) a.basis = "command line";
    if (a.option == "--peer-latency" && host_peers) {
      a.value = std::format("{:g}", peer_us);
      a.basis = "CPU time of the PyTorch package's host transport";
    }
    s.assumptions.push_back(a);
  }
  if (through_host) {
    s.assumptions.push_back({"--transport", "connections of a rank at most, but one per peer",
                             std::to_string(host_transport::most_connections),
                             "the PyTorch package's bound"});
  }
  if (s.on.network.ranks_per_node > 1) {
    s.assumptions.push_back({"--flat", "sparse sync", s.flat ? "flat" : "hierarchical",
                             s.flat ? "command line" : "the default"});
  }
  auto const list_flag = [&](char const* option, char const* what, bool set, char const* with,
                             char const* without, char const* basis) {
    s.assumptions.push_back({option, what, set ? with : without, set ? "command line" : basis});
  };
  if (node_buckets) {
    list_flag("--separate-tensors", "gradients within a node", s.on.separate_tensors, "copied",
              "in place", "assumed: flat buffers, as for dense");
    list_flag("--float-sums", "type of a node's reduce-scatter", s.on.float_sums, "float",
              "the gradients'", "assumed: requested, as for dense");
  }
  if (hierarchical) {
    list_flag("--staged-weights", "weights' all-gather within a node", s.on.staged_weights,
              "staged", "in place", "assumed: no regroup after an abort");
  }
  return s;
}

std::vector<run> sweep(settings const& s) {
  std::vector<run> runs;
  auto const add = [&](std::string label, auto const& model) {
    run r{std::move(label), {}};
    for (int const p : rank_counts(s.from, s.to)) {
      auto share = s.on;  // of the same global batch
      share.compute /= p;
      r.steps.push_back(model(share, p));
    }
    runs.push_back(std::move(r));
  };
  add("dense bf16", [&](machine const& on, int p) { return predict_dense(on, s.elements, p, 2); });
  add("dense fp32", [&](machine const& on, int p) { return predict_dense(on, s.elements, p, 4); });
  for (double const d : s.densities) {
    scape::sparse_optimizer_options const o{.density = d,
                                            .max_norm = 1,
                                            .lag = s.lag,
                                            .buckets = s.buckets,
                                            .overlap_forward = s.buckets > 0,
                                            .delay = s.delay,
                                            .damping = s.damping};
    add(std::format("SCAPE {:.6g} %", 100 * d), [&](machine const& on, int p) {
      auto const local = s.flat ? 1 : std::min(p, on.network.ranks_per_node);
      return predict_step(on, s.elements, p, local, s.shape, o);
    });
  }
  return runs;
}

constexpr std::pair<char const*, double scaling::phase_milliseconds::*> phases[] = {
    {"check", &scaling::phase_milliseconds::check},
    {"reduce_scatter", &scaling::phase_milliseconds::reduce_scatter},
    {"rebuild", &scaling::phase_milliseconds::rebuild},
    {"all_gather", &scaling::phase_milliseconds::all_gather},
    {"select", &scaling::phase_milliseconds::select},
    {"mask", &scaling::phase_milliseconds::mask}};

// f(index of the run, its step, the first run's step on as many ranks) for all steps.
template <class F>
void for_each_step(std::vector<run> const& runs, F const& f) {
  for (std::size_t r = 0; r < runs.size(); ++r) {
    for (std::size_t i = 0; i < runs[r].steps.size(); ++i) {
      f(r, runs[r].steps[i], runs[0].steps[i]);
    }
  }
}

table assumption_table(std::vector<assumption> const& assumptions) {
  table t{"Parameters", {"parameter", "value", "basis"}, {}};
  for (auto const& a : assumptions) t.rows.push_back({a.what, a.value, a.basis});
  return t;
}

table step_table(std::vector<run> const& runs) {
  table t{"Model of a step; efficiency against the first row of the same run",
          {"run", "ranks", "step, ms", "efficiency", "over " + runs[0].label, "not compute",
           "MB received"},
          {}};
  for_each_step(runs, [&](std::size_t r, auto const& step, auto const& dense) {
    t.rows.push_back({runs[r].label, std::to_string(step.ranks),
                      std::format("{:.2f}", step.total()),
                      std::format("{:.2f} %", 100 * scaling_efficiency(runs[r].steps[0], step)),
                      std::format("{:.2f}x", speedup(dense, step)),
                      std::format("{:.1f} %", 100 * step.milliseconds.total() / step.total()),
                      std::format("{:.1f}", 1e-6 * static_cast<double>(step.bytes.total()))});
  });
  return t;
}

table phase_table(std::vector<run> const& runs) {
  table t{std::format("Model of the phases of a step on {} ranks, in ms that compute does not "
                      "hide",
                      runs[0].steps.back().ranks),
          {"run", "compute"},
          {}};
  for (auto const& [name, member] : phases) t.columns.push_back(name);
  for (auto const& r : runs) {
    auto const& step = r.steps.back();
    t.rows.push_back({r.label, std::format("{:.2f}", step.compute)});
    for (auto const& [name, member] : phases) {
      t.rows.back().push_back(std::format("{:.2f}", step.milliseconds.*member));
    }
  }
  return t;
}

// How much shorter each step on the most ranks would be without one cost. The shares may overlap.
table cost_table(settings s) {
  s.from = s.to;
  auto const without = [&](auto const& remove) {
    auto other = s;
    remove(other.on);
    return sweep(other);
  };
  auto const runs = sweep(s);
  std::array const others{without([](machine& on) { on.nccl_contention = 0; }),
                          without([](machine& on) { on.network.pcie = 0; }),
                          without([](machine& on) { on.network.inside = {}; }),
                          without([](machine& on) { on.staged_weights = false; })};
  table t{std::format("Model of what these assumptions add to a step on {} ranks, in ms", s.to),
          {"run", "held multiprocessors", "PCIe", "transfers within a node", "staged weights"},
          {}};
  for (std::size_t r = 0; r < runs.size(); ++r) {
    auto& row = t.rows.emplace_back(1, runs[r].label);
    for (auto const& other : others)
      row.push_back(std::format("{:.2f}", runs[r].steps[0].total() - other[r].steps[0].total()));
  }
  return t;
}

// Everything, for the CSV file.
table raw_table(std::vector<run> const& runs) {
  table t{"", {"run", "density", "ranks", "compute_ms"}, {}};
  for (auto const& [name, member] : phases) t.columns.push_back(std::string(name) + "_ms");
  for (auto const* name : {"total_ms", "efficiency", "speedup", "value_bytes", "weight_bytes",
                           "mask_bytes", "control_bytes"}) {
    t.columns.emplace_back(name);
  }
  for_each_step(runs, [&](std::size_t r, auto const& step, auto const& dense) {
    auto& row = t.rows.emplace_back();
    row = {runs[r].label, std::format("{:.9g}", step.density), std::to_string(step.ranks)};
    auto const add = [&](double x) { row.push_back(std::format("{:.9g}", x)); };
    add(step.compute);
    for (auto const& [name, member] : phases) add(step.milliseconds.*member);
    add(step.total());
    add(scaling_efficiency(runs[r].steps[0], step));
    add(speedup(dense, step));
    auto const& bytes = step.bytes;
    for (auto const b : {bytes.values, bytes.weights, bytes.mask, bytes.control}) {
      row.push_back(std::to_string(b));
    }
  });
  return t;
}

std::string charts_html(std::vector<run> const& runs) {
  support::chart efficiency{.title = "Predicted strong-scaling efficiency",
                            .x_label = "ranks, log scale",
                            .y_label = "percent",
                            .note = "Each run against its own step on the fewest ranks.",
                            .log_x = true};
  support::chart gain{.title = "Predicted speedup over " + runs[0].label,
                      .x_label = "ranks, log scale",
                      .y_label = "times faster",
                      .log_x = true};
  for (std::size_t i = 0; i < runs.size(); ++i) {
    efficiency.curves.push_back({runs[i].label, i});
    gain.curves.push_back({runs[i].label, i});
  }
  for_each_step(runs, [&](std::size_t r, auto const& step, auto const& dense) {
    double const ranks = step.ranks;
    efficiency.curves[r].dots.push_back({ranks, 100 * scaling_efficiency(runs[r].steps[0], step)});
    gain.curves[r].dots.push_back({ranks, speedup(dense, step)});
  });
  for (auto* c : {&efficiency, &gain}) {
    for (auto& curve : c->curves) curve.line = curve.dots;
  }
  return figure_html(efficiency) + figure_html(gain);
}

int report(settings const& s, std::string const& command) {
  auto const runs = sweep(s);
  std::array const tables{cost_table(s), assumption_table(s.assumptions), step_table(runs),
                          phase_table(runs)};
  std::println("{}\n", what_it_is);
  auto body = std::format("<p>{}</p>\n", support::escape_html(what_it_is)) + charts_html(runs);
  for (auto const& t : tables) {
    body += html(t);
    std::println("{}", text(t));
  }
  auto const page = s.out / "scaling.html";
  support::write_atomically(s.out / "scaling.csv", csv(raw_table(runs)));
  support::write_atomically(page, html(support::page{.program = "scaling",
                                                     .heading = "Predicted strong scaling",
                                                     .body = std::move(body),
                                                     .command = command}));
  std::println("Plots: {}", page.string());
  return 0;
}

}  // namespace

int main(int argc, char** argv) {
  return support::run_program("scaling", [&] {
    try {
      return report(parse_settings(argc, argv), support::command_of(argc, argv));
    } catch (scape::argument_error const& e) {
      throw usage_error(e.what());
    }
  });
}
