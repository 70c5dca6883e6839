// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! options.delay on every communicator. Include the backend's hierarchy/ header first.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "support/backends.hpp"
#include "support/damping_rig.hpp"
#include "support/delay_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/raises.hpp"
#include "support/reference_step.hpp"

namespace scape::testing::delays {

inline constexpr int steps = 6;

struct variant {
  std::string name;
  sparse_optimizer_options options = {.ramp_steps = 2, .max_norm = 30};
  std::int64_t start = -1;
  int flush_step = -1;
  int block_length = 1;
};

inline std::vector<variant> variants(int buckets) {
  std::vector<variant> all = {
      {.name = "defaults"},
      {.name = "from the first step, without clipping", .options = {.ramp_steps = 0}},
      {.name = "within the warm-up", .options = {.ramp_steps = 4, .max_norm = 30}, .start = 1},
      {.name = "float32", .options = {.density = 0.6, .ramp_steps = 1, .format = wire::float32}},
      {.name = "flush", .flush_step = 3},
      {.name = "blocks", .block_length = 8},
      {.name = "bfloat16 residual and overlap_forward"}};
  for (auto& each : all) each.options.buckets = buckets;
  all.back().options.residual_format = wire::bfloat16;
  all.back().options.overlap_forward = true;
  if (buckets == 0) all.pop_back();
  return all;
}

//! The reference is the optimizer without delay, which is given gradients at its older weights.
template <class Backend, class T = float, class Ranks>
void check_against_serial(Ranks& ranks, layout const& l, variant const& v) {
  CAPTURE(v.name);
  CAPTURE(v.options.buckets);
  trainer<Backend, Ranks, T> serial(ranks, l, v.options),
      late(ranks, l, delayed(v.options, v.start));
  auto const start = v.start < 0 ? v.options.ramp_steps : v.start;
  auto const is_late = [&](int t) { return t >= start && t != v.flush_step; };
  std::vector<std::vector<float>> visible = {serial.read()};
  std::vector<double> norms = {0};
  for (int t = 0; t < steps; ++t) {
    auto const before = serial.read();
    serial.step(visible.back(), -1, t == v.flush_step);
    visible.push_back(is_late(t) ? before : serial.read());
    norms.push_back(serial.opt.report().gradient_norm);
  }
  auto const state = serial.saved();

  for (int t = 0; t < steps; ++t) {
    CAPTURE(t);
    late.step(late.read(), -1, t == v.flush_step);
    CHECK(same_bits(late.read(), visible[at(t + 1)]));
    auto const report = late.opt.report();
    CHECK(report.step == (is_late(t) ? t - 1 : t));
    CHECK(report.gradient_norm == norms[at(report.step + 1)]);
  }
  late.deliver();
  CHECK(same_bits(late.read(), serial.read()));
  CHECK(late.opt.report().step == steps - 1);
  CHECK(same_bits(late.saved(), state));
}

//! Calls f(ranks, turn) for flat jobs and for 2 nodes of 2.
template <class Backend, class F>
void on_each_topology(F const& f) {
  for (int const size : {1, 2, 3}) Backend::ranks(size, [&](auto& comm) { f(comm, size); });
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    f(nodes, 0);
  });
}

TEST_CASE_TEMPLATE("a delay only moves the weights at which gradients are taken", Backend,
                   COMMUNICATORS) {
  on_each_topology<Backend>([](auto& ranks, int turn) {
    for (int const count : {0, 3}) {
      for (auto const& v : variants(count)) {
        if (Backend::cuda && turn++ % 4 != 0) continue;  // an emulated device is slow
        check_against_serial<Backend>(ranks, buckets::model_layout(ranks.size(), v.block_length),
                                      v);
      }
    }
  });
  Backend::ranks(2, [](auto& comm) {
    check_against_serial<Backend, bfloat16>(comm, buckets::model_layout(2), variants(2)[0]);
  });
}

TEST_CASE_TEMPLATE("a delayed step at density 1 is AdamW on gradients of older weights", Backend,
                   COMMUNICATORS) {
  Backend::ranks(2, []<class C>(C& comm) {
    layout const l(700, 2, {{"all", 0, 700}});
    for (int const count : {0, 2}) {
      sparse_optimizer_options const o{
          .density = 1, .max_norm = 30, .format = wire::float32, .buckets = count};
      trainer<Backend, C> late(comm, l, delayed(o));
      reference_step dense(true, l, o, late.read());
      for (int t = 0; t < steps; ++t) {
        auto const w = late.read();
        late.step(w, t == 2 ? 1 : -1);  // a skipped step is dropped whole, as in dense training
        if (t == 2) continue;
        dense.options.max_norm = late.max_norm_at(t);
        dense.step(std::vector{gradient_at(w, 0, t), gradient_at(w, 1, t)},
                   std::vector<char>(w.size(), 1), arguments_at(t));
      }
      late.deliver();
      double worst = 0;
      for (std::size_t j = 0; auto const w : late.read())
        worst = std::max(worst, std::abs(w - dense.w[j++]));
      CHECK(worst < 1e-6);
    }
  });
}

template <class Backend, class Ranks>
void check_resume(Ranks& ranks, sparse_optimizer_options const& o,
                  layout (*model)(int, int) = buckets::model_layout) {
  constexpr int skipped = 2;
  auto const l = model(ranks.size(), 1);
  trainer<Backend, Ranks> straight(ranks, l, o), other(ranks, l, o);
  auto const step = [](auto& r) { r.step(r.read(), r.opt.calls() == skipped ? 0 : -1); };
  for (int t = 0; t < steps; ++t) {
    auto const before = straight.read();
    step(straight);
    CHECK(straight.opt.report().skipped == (t == skipped + 1));
    CHECK(same_bits(straight.read(), before) == (t == 1 || t == skipped + 1));
  }
  auto const last = straight.saved();
  for (int t = 0; t < steps; ++t) {
    step(other);
    auto const state = other.saved();
    if (t == 4) continue;  // only saved
    other.load(state, other.read());
    CHECK(same_bits(other.saved(), state));
  }
  CHECK(same_bits(other.saved(), last));
  straight.deliver();
  other.deliver();
  CHECK(same_bits(other.read(), straight.read()));
}

TEST_CASE_TEMPLATE("a resume is bitwise, with changes or a skipped step in flight", Backend,
                   COMMUNICATORS) {
  on_each_topology<Backend>([](auto& ranks, int turn) {
    sparse_optimizer_options const all[] = {
        {.ramp_steps = 1, .max_norm = 30, .buckets = 2},
        {.ramp_steps = 1, .format = wire::float32},
        {.ramp_steps = 1, .buckets = 3, .residual_format = wire::bfloat16},
        {.ramp_steps = 1, .max_norm = 30}};
    for (int i = 0; auto const& o : all) {
      if (!Backend::cuda || i++ == turn) check_resume<Backend>(ranks, delayed(o));
    }
  });
}

TEST_CASE_TEMPLATE("a delay only postpones updates, and such a run resumes bitwise", Backend,
                   COMMUNICATORS) {
  on_each_topology<Backend>([](auto& ranks, int turn) {
    if (Backend::cuda && turn % 2 == 1) return;  // An emulated device is slow.
    for (int const count : {0, 3}) {
      if (Backend::cuda && (count == 0) != (turn == 2)) continue;
      for (auto const& v : variants(count)) {
        if (Backend::cuda && v.block_length == 1) continue;
        check_against_serial<Backend>(ranks, damping::update_layout(ranks.size(), v.block_length),
                                      v);
      }
      check_resume<Backend>(ranks, delayed({.ramp_steps = 1, .max_norm = 30, .buckets = count}),
                            damping::update_layout);
    }
  });
}

//! Trains on 2 nodes of 2, through a skipped step. Returns the weights and this rank's state.
template <class Backend, class Job, class Nodes>
std::pair<std::vector<float>, std::string> train_on_nodes(Job& job, Nodes& nodes, bool overlaps) {
  constexpr int skipped = 1, held = 3;
  auto const l = buckets::model_layout(4);
  auto const order = buckets::backwards(l);
  trainer<Backend, Nodes> r(
      nodes, l,
      {.max_norm = 30, .buckets = 3, .delay = 1, .damping = 2, .overlap_node_sums = overlaps});
  auto const& ctx = r.opt.context();
  auto const meet = [&] { (void)detail::gather_values("test", ctx, job, std::vector{0}); };
  for (int t = 0; t <= held + 1; ++t) {
    CAPTURE(t);
    // The second node begins a step only once the first has averaged the next one's gradients.
    if (t == held && nodes.node() == 1) meet();
    std::ranges::copy(gradient_at(r.read(), job.rank(), t), r.gradient.begin());
    if (t == skipped && job.rank() == 0) r.gradient[0] = std::numeric_limits<float>::quiet_NaN();
    auto const before = nodes.within_node().exchanges.calls;
    buckets::add_tensors(r.opt, ctx, r.gradient, std::span(order).first(order.size() - 1));
    CHECK((nodes.within_node().exchanges.calls > before) == (overlaps && t > 0));
    buckets::add_tensors(r.opt, ctx, r.gradient, std::span(order).last(1));
    if (t == held + 1 && nodes.node() == 0) {
      detail::internals::part_state(r.opt).intake->side_stream.join("test", ctx);
      meet();
    }
    r.opt.finish_step(r.weights);
    r.finish();
  }
  r.deliver();
  CHECK(r.opt.report().skipped_steps == 1);
  return {r.read(), r.saved()};
}

TEST_CASE_TEMPLATE("a node reduce-scatters before the last gradient, beside the step in flight",
                   Backend, COMMUNICATORS) {
  Backend::ranks(4, [](auto& job) {
    auto plain = split(job, 2), spare = split(job, 2);
    counted_level const within(plain.within_node()), between(plain.between_nodes());
    hierarchy in_turn(within, between);
    auto const want = train_on_nodes<Backend>(job, in_turn, false);
    hierarchy overlapped(within, between, {}, {}, counted_level(spare.within_node()));
    auto const got = train_on_nodes<Backend>(job, overlapped, true);
    CHECK(same_bits(got.first, want.first));
    CHECK(same_bits(got.second, want.second));
    CHECK(rejects([&] { hierarchy(within, between, {}, {}, counted_level(job)); }, {"for_norms"}));
    CHECK(rejects([&] { train_on_nodes<Backend>(job, in_turn, true); },
                  {"overlap_node_sums needs a hierarchy with for_norms"}));
  });
}

TEST_CASE_TEMPLATE("by default, a node's ranks may differ in their gradients until the step's end",
                   Backend, COMMUNICATORS) {
  Backend::ranks(4, [](auto& job) {
    auto nodes = split(job, 2);
    auto const l = buckets::model_layout(4);
    trainer<Backend, decltype(nodes)> r(nodes, l, {.buckets = 3, .delay = 1, .damping = 2});
    auto const& ctx = r.opt.context();
    for (int t = 0; t < 3; ++t) {
      if (job.rank() != 1 || t == 0)
        buckets::add_tensors(r.opt, ctx, r.gradient, buckets::backwards(l));
      r.opt.wait_for_masks();
      CHECK(gather(ctx, job, job.rank()) == std::vector{0, 1, 2, 3});
      r.opt.finish_step(r.weights);
    }
    r.deliver();
    r.opt.synchronize();
  });
}

}  // namespace scape::testing::delays
