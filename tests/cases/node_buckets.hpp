// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! hierarchical_optimizer with buckets, on any backend. The program includes its make_hierarchy.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <vector>

#include "support/backends.hpp"
#include "support/bucket_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/raises.hpp"
#include "support/reference_step.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::buckets {

template <class Backend>
step_report take_node_step(hierarchical_rig<Backend>& r, std::vector<float> const& gradient,
                           std::span<std::size_t const> order) {
  r.write(r.gradient, gradient);
  add_tensors(r.opt, r.opt.context(), r.gradient, order);
  r.opt.finish_step(r.weights);
  return r.opt.report();
}

TEST_CASE_TEMPLATE("on nodes, step() with buckets equals add_gradient() and finish_step()", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(4)) return;
  auto const l = model_layout(4);
  on_nodes<Backend>(2, 2, [&](auto& ranks) {
    auto const trained = [&](bool by_tensor) {
      hierarchical_rig<Backend> r(ranks, l, {.ramp_steps = 2, .max_norm = 1, .buckets = 3});
      r.opt.set_arguments({.groups = std::span(rig_groups).first(1)});
      for (int t = 0; t < 3; ++t) {
        auto const gradient = rig_gradient(l, ranks.rank(), t);
        by_tensor ? take_node_step(r, gradient, backwards(l)) : r.step(gradient);
      }
      return r.hash();
    };
    auto const got = trained(/*by_tensor=*/false);
    CHECK(got == trained(/*by_tensor=*/true));
  });
}

TEST_CASE_TEMPLATE("at density 1, nodes with buckets are dense AdamW and drop a step with a NaN",
                   Backend, COMMUNICATORS) {
  if (!Backend::has_ranks(4)) return;
  layout const l(2001, 4, {{"a", 0, 700}, {"b", 700, 1301}});
  sparse_optimizer_options const o{
      .density = 1, .max_norm = 1, .format = wire::float32, .buckets = 3};
  on_nodes<Backend>(2, 2, [&](auto& ranks) {
    hierarchical_rig<Backend> r(ranks, l, o);
    reference_step want(true, l, o, r.read());
    for (int t = 0; t < 3; ++t) {
      auto const all = make_vector(
          4, [&](auto p) { return normal_gradient(1, static_cast<int>(p), t, l.size()); });
      auto own = all[at(ranks.rank())];
      if (t == 1 && ranks.rank() == 3) own[0] = std::numeric_limits<float>::infinity();
      if (t != 1) want.step(all, std::vector<char>(own.size(), 1), {});
      CHECK(take_node_step(r, own, backwards(l)).skipped == (t == 1));
    }
    double worst = 0;
    for (std::size_t j = 0; auto const w : r.read())
      worst = std::max(worst, std::abs(want.w[j++] - double{w}));
    CHECK(worst < 1e-6);
    r.check_replicas();
  });
}

//! With `varies`: tensors in any order, the weights as a table, and one gradient written in place.
template <class Backend, class Ranks>
std::uint64_t node_hash(Ranks& ranks, layout const& l, sparse_optimizer_options const& o,
                        bool varies) {
  hierarchical_rig<Backend> r(ranks, l, o);
  std::vector<std::span<float>> table;
  for (std::size_t t = 0; t < l.spans().size(); ++t) table.push_back(tensor_in(l, t, r.weights));
  table[padding] = {};
  for (int t = 0; t < 4; ++t) {
    auto gradient = integer_gradient(9, ranks.rank(), t, l.size());
    if (t > 0) std::ranges::fill(tensor_in(l, unused, std::span(gradient)), 0.0F);
    if (!varies) {
      take_node_step(r, gradient, backwards(l));
      continue;
    }
    auto order = shuffled(l, 10 * t + ranks.rank());
    if (t > 0) std::erase(order, unused);
    r.write(r.gradient, gradient);
    if (o.residual_format == wire::float32) {
      std::erase(order, head);
      auto const in_place = r.opt.gradient_buffer(head);
      auto const values = tensor_in(l, head, std::span(gradient));
      r.write(in_place, {values.begin(), values.end()});
      r.opt.add_gradient(head, in_place);
    }
    add_tensors(r.opt, r.opt.context(), r.gradient, order);
    r.opt.finish_step(table);
    r.opt.synchronize();
  }
  r.check_replicas();
  return r.hash();
}

TEST_CASE_TEMPLATE("nodes with buckets give the threads' bits, however the gradients come", Backend,
                   COMMUNICATORS) {
  sweep points;
  auto const check = [&](int nodes, int width, wire residual) {
    if (points.skips() || !Backend::has_ranks(nodes * width)) return;
    INFO(nodes, " nodes of ", width, ", ", wire_name(residual));
    auto const l = model_layout(nodes * width);
    sparse_optimizer_options o{
        .ramp_steps = 0, .max_norm = 1, .buckets = 3, .residual_format = residual};
    std::vector<std::uint64_t> want(at(l.shards()));
    on_nodes<thread_backend>(nodes, width, [&](auto& ranks) {
      want[at(ranks.rank())] = node_hash<thread_backend>(ranks, l, o, false);
    });
    o.offload_residual = o.overlap_forward = true;
    on_nodes<Backend>(nodes, width, [&](auto& ranks) {
      CHECK(node_hash<Backend>(ranks, l, o, true) == want[at(ranks.rank())]);
    });
  };
  check(2, 2, wire::float32);
  check(1, 3, wire::bfloat16);
  check(2, 1, wire::bfloat16);
}

TEST_CASE_TEMPLATE("bfloat16_node_sums halves a node's bytes, and keeps bfloat16 gradients exact",
                   Backend, COMMUNICATORS) {
  on_nodes<Backend>(1, 2, [&](auto& ranks) {
    auto const l = model_layout(2);
    auto gradient = normal_gradient(1, ranks.rank(), 0, l.size());
    for (auto& value : gradient) value = static_cast<float>(bfloat16(value));
    auto const train = [&](bool narrow) {
      hierarchical_rig<Backend> r(ranks, l,
                                  {.ramp_steps = 0, .buckets = 2, .bfloat16_node_sums = narrow});
      ranks.within_node().exchanges = {};
      take_node_step(r, gradient, backwards(l));
      auto const seals = 2 * detail::seal_bytes<level_of<Backend>>;
      CHECK(ranks.within_node().exchanges.bytes - seals == (narrow ? 2 : 4) * r.opt.part().size());
      return r.hash();
    };
    auto const wide = train(false);
    CHECK(train(true) == wide);
    CHECK(rejects([&] { train(ranks.rank() == 0); }, {"differ in bfloat16_node_sums"}));
  });
}

}  // namespace scape::testing::buckets
