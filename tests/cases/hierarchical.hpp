// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! hierarchical_optimizer on every backend. The program includes the backend's make_hierarchy.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <numeric>
#include <vector>

#include "support/backends.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/raises.hpp"

namespace scape::testing {

//! Clipped AdamW on the mean gradient of rig_gradient(), in double.
struct dense_adamw {
  layout l;
  sparse_optimizer_options o;
  std::vector<float> weights = initial_weights(l.size());
  std::vector<double> m = std::vector<double>(weights.size()), v = m;
  int steps = 0;

  //! Returns the gradient's norm.
  double step(int call) {
    std::vector<double> g(weights.size());
    for (int r = 0; r < l.shards(); ++r) {
      auto const own = rig_gradient(l, r, call);
      for_each_trained([&](std::size_t j, auto) { g[j] += double{own[j]} / l.shards(); });
    }
    auto const norm = std::sqrt(std::inner_product(g.begin(), g.end(), g.begin(), 0.0));
    double const clip = std::min(1.0, double{o.max_norm} / norm), b1 = o.beta1, b2 = o.beta2;
    ++steps;
    for_each_trained([&](std::size_t j, group_arguments a) {
      m[j] = b1 * m[j] + (1 - b1) * clip * g[j];
      v[j] = b2 * v[j] + (1 - b2) * std::pow(clip * g[j], 2);
      auto const root = std::sqrt(v[j] / (1 - std::pow(b2, steps))) + double{o.epsilon};
      auto const direction = static_cast<float>(m[j] / (1 - std::pow(b1, steps)) / root);
      weights[j] -= a.lr * (direction + a.weight_decay * weights[j]);
    });
    return norm;
  }
  template <class F>
  void for_each_trained(F const& f) const {
    for (auto const& s : l.spans()) {
      if (s.policy == span_policy::frozen) continue;
      for (auto j = s.offset; j < s.offset + s.length; ++j) f(at(j), rig_groups[at(s.group)]);
    }
  }
};

template <class Backend>
void check_dense(int nodes, int width, std::int64_t n) {
  on_nodes<Backend>(nodes, width, [&](auto& ranks) {
    auto const l = rig_layout(n, ranks.size());
    sparse_optimizer_options const o{
        .density = 1, .beta1 = 0.5F, .max_norm = 0.5F, .format = wire::float32};
    hierarchical_rig<Backend> r(ranks, l, o);
    dense_adamw want{l, o};
    for (int call = 0; call < 4; ++call) {
      auto g = rig_gradient(l, ranks.rank(), call);
      if (call == 1 && ranks.rank() + 1 == ranks.size())
        g[0] = std::numeric_limits<float>::infinity();
      auto const report = r.step(g);
      CHECK(report.skipped == (call == 1));
      if (call != 1) CHECK(report.gradient_norm == doctest::Approx(want.step(call)));
      CHECK(std::ranges::equal(r.read(), want.weights,
                               [](float a, float b) { return std::abs(a - b) < 1e-6F; }));
    }
    r.check_replicas();
  });
}

TEST_CASE_TEMPLATE("at density 1 it is dense AdamW, with one norm and one skip", B, COMMUNICATORS) {
  for (int const width : {2, 4}) check_dense<B>(2, width, 1403);
}

TEST_CASE_TEMPLATE("at 10 % a node's link carries at most 5 % of dense bf16", B, COMMUNICATORS) {
  for (int const width : {2, 4}) {
    on_nodes<B>(2, width, [&](auto& ranks) {
      std::int64_t const n = std::int64_t{16384} * width;
      hierarchical_rig<B> r(ranks, layout(n, ranks.size()), rig_options(0.1));
      auto const& link = ranks.between_nodes();
      r.train_until(1);  // the first step is dense
      auto const before = link.gathers.bytes + link.exchanges.bytes;
      auto const report = r.train_until(2);
      auto const received = link.gathers.bytes + link.exchanges.bytes - before;
      CHECK(link.pending == 1);  // the next mask overlaps with the forward pass
      // Three seals, and one for each small all-gather of 16 bytes.
      auto const seals = B::cuda ? 48 + report.bytes.control : 0;
      CHECK(received == report.bytes.total() + seals);
      auto const all = r.gathered(received);
      auto const node = std::span(all).subspan(at(ranks.node() * width), at(width));
      // A dense reduce-scatter and all-gather each bring half of the vector from the other node.
      auto const dense = n * std::int64_t{sizeof(bfloat16)};
      CHECK(std::reduce(node.begin(), node.end()) <= dense / 20);
      r.check_replicas();
    });
  }
}

//! The node's mean of a gradient that starts `offset` elements after an aligned address.
template <class B, class T>
void check_node_mean(hierarchy<level_of<B>>& ranks, std::int64_t n, int offset) {
  auto const& job = ranks;
  using collectives = detail::node_collectives<level_of<B>>;
  detail::node_parts const parts{n, job.size()};
  // The order of the sum shows in its bits.
  auto const value = [](int rank, std::int64_t i) {
    return static_cast<T>(
        std::ldexp(small_integer(5, rank, 0, i, 100), 11 * ((rank + int(i)) % 3)));
  };
  typename B::template vector<T> gradient(at(n + offset));
  for (std::int64_t i = 0; i < n; ++i) gradient[at(i + offset)] = value(job.rank(), i);
  auto const own = parts[job.rank()];
  // Aligned to the eight floats that are stored at once, as an optimizer's storage is.
  typename B::template vector<float> room(at(own.size()) + 8);
  auto const misaligned = reinterpret_cast<std::uintptr_t>(room.data()) / sizeof(float) % 8;
  std::span<float> const mean(room.data() + 8 - misaligned, at(own.size()));
  typename B::buffer const storage(collectives::storage_bytes(job.size(), {}, 0, 0));
  arena memory(storage.bytes(), "test");
  auto& comm = ranks.within_node();
  comm.exchanges = {};
  comm.most_pending = comm.continued = 0;
  collectives node("test", ranks, {}, 0, 0, 0, memory);
  typename B::template vector<detail::step_state> state(1);
  node.guard_gradients(state.data());
  B::run(collectives::inbox_bytes(parts), [&](auto const& ctx) {
    node.reduce_scatter("test", ctx, std::as_const(gradient).data() + offset, parts, mean.data(),
                        false);
  });
  CHECK(same_bits(mean, make_vector(own.size(), [&](std::int64_t i) {
                    float sum = 0;
                    for (int r = 0; r < job.size(); ++r)
                      sum += static_cast<float>(value(r, own.begin + i));
                    return sum * (1 / static_cast<float>(job.size()));
                  })));
  // One exchange per chunk on a stream; on the host one per peer, all in flight together.
  int const together = B::cuda ? 1 : job.size() - 1;
  CHECK(comm.exchanges.calls - comm.continued == together * collectives::template chunks<T>(parts));
  CHECK(comm.most_pending == together);
}

TEST_CASE_TEMPLATE("a node's mean has the bits of a serial sum, from all peers at once", B,
                   COMMUNICATORS) {
  for (int const width : {2, 3, 4, 8}) {
    on_nodes<B>(1, width, [](auto& job) {
      check_node_mean<B, float>(job, 11, 0);
      check_node_mean<B, float>(job, 3001, 0);
      check_node_mean<B, float>(job, 2309, 1);
      check_node_mean<B, bfloat16>(job, 5003, 0);
    });
  }
}

//! For 64 ranks, with the 1-D tensors of a 7 B Llama at the end.
inline layout seven_billion() {
  constexpr std::int64_t n = 7'000'000'000, norms = std::int64_t{65} * 4096;
  return {n, 64, {{"matrices", 0, n - norms}, {"norms", n - norms, norms, span_policy::always}}};
}

TEST_CASE_TEMPLATE("7 B parameters in bf16 on 8 x 8 ranks fit into 40 GiB", B, COMMUNICATORS) {
  using optimizer = hierarchical_optimizer<adamw, level_of<B>>;
  auto const l = seven_billion();
  for (double const density : {0.1, 0.01}) {
    auto const storage = optimizer::storage_bytes(l, rig_options(density), 8);
    auto const scratch = optimizer::scratch_bytes(l, rig_options(density), 8);
    INFO("storage ", storage, ", scratch ", scratch);
    CHECK(storage + scratch + 2 * at(l.size()) * sizeof(bfloat16) <= std::size_t{40} << 30);
  }
}

TEST_CASE_TEMPLATE("unequal nodes are refused on all ranks", B, COMMUNICATORS) {
  B::ranks(4, [](auto& job) {
    CHECK(rejects([&] { (void)split(job, 3); }, {"unequal", "4 ranks", "nodes of 3"}));
    CHECK(rejects([&] { (void)split(job, job.rank() == 3 ? 1 : 2); }, {"rank 3 is 1, expected 2"}));
    CHECK(rejects([&] { (void)split(job, -2); }, {"ranks_per_node is -2"}));
    auto const one_machine = split(job, detect_nodes);
    CHECK(one_machine.nodes() == 1);
    CHECK(one_machine.local_rank() == job.rank());
  });
}

}  // namespace scape::testing
