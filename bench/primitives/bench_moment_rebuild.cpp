// SPDX-License-Identifier: Apache-2.0

//! @file
//! The standalone single_buffer_moment_rebuild on a shard of 2^25 elements, in place and on one
//! thread, against a plain copy.

#include <cstddef>
#include <cstdint>

#include <benchmark/benchmark.h>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>

#include "support/bandwidth.hpp"
#include "support/masked_data.hpp"
#include "support/stream_buffer.hpp"

namespace {

using namespace scape;
using namespace scape::bench;

//! The mask, the sums and the gradient are read. Every staleness and second moment is read and
//! written, and so are the cache lines of first moments and weights that the mask touches.
template <class Rule>
double least_bytes_per_element(double density) {
  constexpr double dense_state = Rule::keeps_second_moment ? 2 + 4 : 2;
  return 1.0 / 8 + 4 * density + 4 + 2 * (dense_state + 8 * touched_lines<float>(density));
}

template <class Rule>
void rebuild(benchmark::State& state) {
  auto const percent = state.range(0);
  auto const density = static_cast<double>(percent) / 100;
  auto const& mask = mask_of(density);
  auto const gradient = random_values<float>().span();
  auto const sums = gradient.first(static_cast<std::size_t>(mask.count));
  stream_buffer<float> const weights(stream_size), m(stream_size);
  stream_buffer<float> const v(Rule::keeps_second_moment ? stream_size : 0);
  stream_buffer<std::uint16_t> const age(stream_size);
  layout const one_shard(stream_size, 1);
  rebuild_schedule<host_context> schedule(one_shard, 0, {.steps_taken = 1000});

  // Under a fixed mask nothing that is sent would be stale. In training it waits 1 / density steps.
  auto const make_stale = [&] {
    auto const period = 200 / percent - 1;
    std::int64_t i = 0;
    for (auto& steps : age.span()) steps = static_cast<std::uint16_t>(i++ % period);
  };
  auto const step = [&](host_context const& ctx) {
    single_buffer_moment_rebuild<Rule>(ctx, schedule, mask.words.span(), sums,
                                       {m.span(), v.span(), age.span()}, gradient, weights.span());
  };
  compare(state, 1, least_bytes_per_element<Rule>(density) * stream_size, roof::copy, step,
          make_stale);
}

constexpr auto densities = [](auto* b) {
  b->ArgName("percent")->Arg(1)->Arg(10)->Arg(100)->UseManualTime()->Unit(benchmark::kMillisecond);
};

}  // namespace

BENCHMARK_TEMPLATE(rebuild, adams)->Apply(densities);
BENCHMARK_TEMPLATE(rebuild, adamw)->Apply(densities);
