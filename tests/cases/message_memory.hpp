// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Steps that exceed a memory which follows the density, on any backend. The reference has had a
//! warm-up, and so has memory for dense messages.

#include <doctest/doctest.h>

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "support/backends.hpp"
#include "support/delay_rig.hpp"
#include "support/hierarchical_rig.hpp"

namespace scape::testing::message_memory {

inline layout llama_3_8b(int ranks) {
  constexpr std::int64_t width = 4096, hidden = 14336, vocabulary = 128256, norm = 1;
  std::vector<parameter_span> spans;
  std::int64_t n = 0;
  auto const add = [&](std::int64_t rows, std::int64_t columns) {
    spans.push_back({.name = std::to_string(spans.size()),
                     .offset = std::exchange(n, n + rows * columns),
                     .length = rows * columns,
                     .policy = rows == norm ? span_policy::always : span_policy::sparse,
                     .columns = columns});
  };
  add(vocabulary, width);
  for (int layer = 0; layer < 32; ++layer) {
    for (auto const rows : {norm, width, width / 4, width / 4, width, norm, hidden, hidden})
      add(rows, width);
    add(width, hidden);
  }
  for (auto const rows : {norm, vocabulary}) add(rows, width);
  return {n, ranks, spans};
}

template <class Optimizer>
double per_parameter(layout const& l, sparse_optimizer_options const& o, auto... ranks_per_node) {
  auto const bytes = Optimizer::storage_bytes(l, o, ranks_per_node...) +
                     Optimizer::scratch_bytes(l, o, ranks_per_node...);
  return static_cast<double>(bytes) / static_cast<double>(l.size());
}

TEST_CASE_TEMPLATE("Llama-3-8B on 16 ranks takes 3.4 bytes per parameter, or 1.4 if offloaded",
                   Backend, COMMUNICATORS) {
  using optimizer = sparse_optimizer<adamw, typename Backend::communicator>;
  auto const l = llama_3_8b(16);
  CHECK(l.size() == 8'030'261'248);
  for (int const count : {8, 16, 64}) {
    sparse_optimizer_options o{
        .buckets = count, .residual_format = wire::bfloat16, .delay = 1, .damping = 8};
    CHECK(per_parameter<optimizer>(l, o) <= 3.4);
    o.offload_residual = true;
    auto const staged = Backend::cuda ? 2 * 2.0 / count : 0;  // two buckets of the residual
    CHECK(per_parameter<optimizer>(l, o) <= 1.4 + staged);
  }
}

inline sparse_optimizer_options with_warm_up(sparse_optimizer_options o, std::int64_t steps) {
  o.ramp_steps = steps;
  if (o.delay > 0) o.delay_start = 0;
  return o;
}

//! Both go on from a state with dense masks, and then flush, with a NaN on `nan_rank`.
template <class Backend, class Ranks>
void check_against_dense_memory(Ranks& ranks, sparse_optimizer_options o, int nan_rank = -1) {
  CAPTURE(o.buckets);
  CAPTURE(o.delay);
  o.damping = 2;
  auto const l = buckets::model_layout(ranks.size());
  delays::trainer<Backend, Ranks> denser(ranks, l, with_warm_up(o, 100)),
      reference(ranks, l, with_warm_up(o, 1)), small(ranks, l, o);
  denser.step();
  auto const state = denser.saved();
  auto const run = [&](auto& r) {
    r.load(state, denser.read());
    for (int t = 0; t < 2; ++t) r.step();
    r.step(r.read(), nan_rank, true);
    auto const report = r.opt.report();
    CHECK(report.density > 0.97);  // the rest is frozen
    CHECK(report.skipped == (nan_rank >= 0));
    r.step();
    return std::pair(report.gradient_norm, r.saved());
  };
  auto const expected = run(reference), got = run(small);
  CHECK(got.first == expected.first);
  CHECK(same_bits(small.read(), reference.read()));
  // A file's header says whether the run has a warm-up, so let one optimizer write both states.
  small.load(expected.second, reference.read());
  CHECK(same_bits(got.second, small.saved()));
}

TEST_CASE_TEMPLATE("a flush and denser loaded masks give the same bits in less memory", Backend,
                   COMMUNICATORS) {
  auto const check = [](auto& ranks, bool on_devices) {
    auto const with = [&](sparse_optimizer_options const& o, int nan_rank = -1) {
      if (!Backend::cuda || std::exchange(on_devices, false))  // an emulated device is slow
        check_against_dense_memory<Backend>(ranks, o, nan_rank);
    };
    with({.max_norm = 1,
          .offload_residual = true,
          .buckets = 3,
          .residual_format = wire::bfloat16,
          .delay = 1});
    with({.max_norm = 1, .chunks = 2, .buckets = 3, .overlap_forward = true});
    with({.format = wire::float32, .buckets = 1, .delay = 1});
    with({.max_norm = 1, .lag = 2, .buckets = 4}, 0);
    with({.max_norm = 1, .delay = 1});
    with({.max_norm = 1, .lag = 0});
  };
  for (int const size : {1, Backend::cuda ? 2 : 3})
    Backend::ranks(size, [&](auto& comm) { check(comm, size > 1); });
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    check(nodes, false);
  });
}

}  // namespace scape::testing::message_memory
