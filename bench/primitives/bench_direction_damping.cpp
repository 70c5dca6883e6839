// SPDX-License-Identifier: Apache-2.0

//! @file
//! The passes of direction_damping over 2^25 elements in square matrices, with 8 directions and on
//! one thread, against a plain copy. `add` and `apply` are the optimizer's fused passes.

#include <algorithm>
#include <cstdint>
#include <vector>

#include <benchmark/benchmark.h>

#include <scape/comm/self.hpp>
#include <scape/direction_damping.hpp>

#include "support/bandwidth.hpp"
#include "support/damped_passes.hpp"
#include "support/masked_data.hpp"
#include "support/stream_buffer.hpp"

namespace {

using namespace scape;
using namespace scape::bench;

constexpr int directions = 8;

template <class T>
struct problem {
  layout matrices;
  host_buffer storage{direction_damping<self_communicator>::storage_bytes(matrices, directions)};
  direction_damping<self_communicator> damper{matrices, 0, directions, storage.bytes()};
  stream_buffer<T> values{stream_size};
  self_communicator comm;

  explicit problem(benchmark::State& state) : matrices(squares(state.range(0))) {
    std::ranges::transform(random_values<float>().span(), values.span().begin(),
                           [](float x) { return T(x); });
    state.counters["bytes_per_parameter"] =
        static_cast<double>(storage.bytes().size()) / stream_size;
  }

  static layout squares(std::int64_t width) {
    std::vector<parameter_span> spans;
    for (std::int64_t first = 0; first < stream_size; first += width * width)
      spans.push_back({.offset = first, .length = width * width, .columns = width});
    return {stream_size, 1, spans};
  }
};

template <class T>
constexpr double one_pass = double{sizeof(T)} * stream_size;

template <class T>
void observe(benchmark::State& state) {
  problem<T> p(state);
  compare(state, 1, one_pass<T>, roof::copy,
          [&](auto const& ctx) { p.damper.observe(ctx, p.values.span()); });
}

template <class T>
void damp(benchmark::State& state) {
  problem<T> p(state);
  compare(state, 1, 2 * one_pass<T>, roof::copy,
          [&](auto const& ctx) { p.damper.damp(ctx, p.values.span(), 0); });
}

template <class T>
void begin_change(benchmark::State& state) {
  problem<T> p(state);
  compare(state, 1, one_pass<T>, roof::copy,
          [&](auto const& ctx) { p.damper.begin_change(ctx, p.values.span()); });
}

template <class T>
void damp_change(benchmark::State& state) {
  problem<T> p(state);
  compare(
      state, 1, 2 * one_pass<T>, roof::copy,
      [&](auto const& ctx) { p.damper.damp_change(ctx, p.values.span(), 0); },
      [&] { p.damper.begin_change({}, p.values.span()); });
}

template <class T, class To = float>
void add(benchmark::State& state) {
  problem<T> const p(state);
  damped_passes<self_communicator, T> const passes({}, p.values.span(), state.range(0));
  compare(state, 1, passes.template add_bytes<To>(), roof::copy,
          [&](auto const&) { passes.template add<To>(); });
}

template <class T, bool Damps = true>
void apply(benchmark::State& state) {
  problem<T> const p(state);
  damped_passes<self_communicator, T> passes({}, p.values.span(), state.range(0));
  compare(state, 1, passes.apply_bytes(), roof::copy, [&](auto const&) { passes.apply(Damps); });
}

void refresh(benchmark::State& state) {
  problem<float> p(state);
  while (state.KeepRunning()) {
    p.damper.observe({}, p.values.span());
    state.SetIterationTime(seconds_of(1, [&] {
      p.damper.refresh({}, p.comm);
      p.damper.adopt({});
    }));
  }
}

constexpr auto widths = [](auto* b) {
  b->ArgName("width")->Arg(1024)->Arg(4096)->UseManualTime()->Unit(benchmark::kMillisecond);
};

}  // namespace

BENCHMARK_TEMPLATE(observe, float)->Apply(widths);
BENCHMARK_TEMPLATE(damp, float)->Apply(widths);
BENCHMARK_TEMPLATE(add, float)->Apply(widths);
BENCHMARK_TEMPLATE(begin_change, float)->Apply(widths);
BENCHMARK_TEMPLATE(damp_change, float)->Apply(widths);
BENCHMARK_TEMPLATE(observe, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(damp, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(add, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(begin_change, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(damp_change, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(add, bfloat16, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(apply, float)->Apply(widths);
BENCHMARK_TEMPLATE(apply, float, false)->Apply(widths);
BENCHMARK_TEMPLATE(apply, bfloat16)->Apply(widths);
BENCHMARK_TEMPLATE(apply, bfloat16, false)->Apply(widths);
BENCHMARK(refresh)->Apply(widths)->Iterations(9);
