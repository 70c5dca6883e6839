// SPDX-License-Identifier: Apache-2.0

//! @file
//! The passes of direction_damping over matrices on a device, with 8 directions. `add` and `apply`
//! are the optimizer's fused passes.

#include <cuda_bf16.h>

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include <benchmark/benchmark.h>

#include <scape/detail/cuda/unpack.cuh>
#include <scape/direction_damping.cuh>

#include "../support/damped_passes.hpp"
#include "support/device_data.cuh"
#include "support/event_timer.cuh"
#include "support/one_rank.cuh"

namespace {

using namespace scape::bench;
using damping = scape::direction_damping<one_rank>;

constexpr int directions = 8;

//! As many as fit into elements(); if none does, one with fewer rows, and then fewer columns.
scape::layout squares(std::int64_t width) {
  width = std::clamp<std::int64_t>(elements() / 32, 1, width);
  auto const length = std::min(width, elements() / width) * width;
  std::vector<scape::parameter_span> spans;
  std::int64_t n = 0;
  for (; n + length <= elements(); n += length)
    spans.push_back({.offset = n, .length = length, .columns = width});
  return {n, 1, spans};
}

template <class T>
struct problem {
  scape::layout matrices;
  scape::cuda_context ctx = bench_device::get().context();
  scape::device_buffer storage{damping::storage_bytes(matrices, directions)};
  damping damper{matrices, 0, directions, storage.bytes()};
  random_array<T> values{ctx, matrices.size()};

  explicit problem(benchmark::State const& state) : matrices(squares(state.range(0))) {}
  [[nodiscard]] double bytes(double per_element) const {
    return per_element * static_cast<double>(matrices.size());
  }
};

template <class T>
void observe(benchmark::State& state) {
  problem<T> p(state);
  compare(state, p.bytes(sizeof(T)), [&] { p.damper.observe(p.ctx, p.values.span()); });
}

template <class T>
void damp(benchmark::State& state) {
  problem<T> const p(state);
  compare(state, p.bytes(2 * sizeof(T)), [&] { p.damper.damp(p.ctx, p.values.span(), 0); });
}

template <class T>
void begin_change(benchmark::State& state) {
  problem<T> p(state);
  compare(state, p.bytes(sizeof(T)), [&] { p.damper.begin_change(p.ctx, p.values.span()); });
}

template <class T>
void damp_change(benchmark::State& state) {
  problem<T> p(state);
  auto const begin = [&] { p.damper.begin_change(p.ctx, p.values.span()); };
  begin();
  compare(
      state, p.bytes(2 * sizeof(T)), [&] { p.damper.damp_change(p.ctx, p.values.span(), 0); },
      begin);
}

template <class T, class To = float>
void add(benchmark::State& state) {
  problem<T> const p(state);
  damped_passes<one_rank, T> const passes(p.ctx, p.values.span(), p.matrices.spans()[0].columns);
  compare(state, passes.template add_bytes<To>(), [&] { passes.template add<To>(); });
}

template <class T, bool Damps = true>
void apply(benchmark::State& state) {
  problem<T> const p(state);
  damped_passes<one_rank, T> passes(p.ctx, p.values.span(), p.matrices.spans()[0].columns);
  compare(state, passes.apply_bytes(), [&] { passes.apply(Damps); });
}

//! With adopt(). They touch only the bases, so there is no bandwidth to report.
void refresh(benchmark::State& state) {
  problem<float> p(state);
  one_rank comm;
  auto const seconds = [&] {
    p.damper.observe(p.ctx, p.values.span());
    return bench_device::get().seconds_of([&] {
      p.damper.refresh(p.ctx, comm);
      p.damper.adopt(p.ctx);
    });
  };
  seconds();  // loads the code
  while (state.KeepRunning()) state.SetIterationTime(seconds());
}

constexpr auto widths = [](auto* b) {
  b->ArgName("width")->Arg(1024)->Arg(4096)->Arg(14336)->UseManualTime();
};

}  // namespace

BENCHMARK_TEMPLATE(observe, float)->Apply(widths);
BENCHMARK_TEMPLATE(damp, float)->Apply(widths);
BENCHMARK_TEMPLATE(add, float)->Apply(widths);
BENCHMARK_TEMPLATE(begin_change, float)->Apply(widths);
BENCHMARK_TEMPLATE(damp_change, float)->Apply(widths);
BENCHMARK_TEMPLATE(observe, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(damp, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(add, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(begin_change, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(damp_change, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(add, __nv_bfloat16, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(apply, float)->Apply(widths);
BENCHMARK_TEMPLATE(apply, __nv_bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(apply, __nv_bfloat16, false)->Apply(widths);
BENCHMARK(refresh)->Apply(widths);
