// SPDX-License-Identifier: Apache-2.0

//! @file
//! The passes of a step on a device, against a copy in its memory.

#include <benchmark/benchmark.h>

#include <scape/optim/sparse_optimizer.cuh>

#include "../support/step_data.hpp"
#include "support/device_data.cuh"
#include "support/event_timer.cuh"

namespace {

using namespace scape::bench;

bool const registered = register_passes(
    [](benchmark::State& state, step_pass pass, scape::wire format, double density) {
      auto const ctx = bench_device::get().context();
      step_data<scape::cuda_context, device_array> data(ctx, elements(), format, density);
      compare(
          state, data.bytes_of(pass, 32), [&] { data.run(pass, ctx); }, [&] { data.grow_older(); });
    });

}  // namespace
