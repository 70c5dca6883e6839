// SPDX-License-Identifier: Apache-2.0

//! @file
//! The passes of a step over 2^25 elements on one thread, against a plain copy.

#include <benchmark/benchmark.h>

#include <scape/context/host.hpp>

#include "support/bandwidth.hpp"
#include "support/step_data.hpp"
#include "support/stream_buffer.hpp"

namespace {

using namespace scape::bench;

bool const registered = register_passes(
    [](benchmark::State& state, step_pass pass, scape::wire format, double density) {
      step_data<scape::host_context, stream_buffer> data({}, stream_size, format, density);
      compare(
          state, 1, data.bytes_of(pass, 64), roof::copy,
          [&](scape::host_context const& ctx) { data.run(pass, ctx); }, [&] { data.grow_older(); });
    });

}  // namespace
