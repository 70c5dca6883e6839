// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Whole trainings, and whether a backend gives the bits of the threads.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <limits>
#include <vector>

#include "optimizer_rig.hpp"
#include "rank_data.hpp"
#include "thread_backend.hpp"

namespace scape::testing {

//! The states of all ranks after `steps` steps.
template <class Backend, class Rule>
std::vector<optimizer_state> trained(layout const& l, sparse_optimizer_options const& o,
                                     int steps) {
  std::vector<optimizer_state> result(at(l.shards()));
  Backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<Backend, Rule> r(comm, l, o);
    for (int t = 0; t < steps; ++t) {
      auto gradient = normal_gradient(11, comm.rank(), t, l.size());
      if (t < 40) std::fill_n(gradient.begin(), 50, 0.0F);  // a long silence
      if (t == 3) gradient[0] = std::numeric_limits<float>::infinity();
      r.step(gradient, {.lr = 0.01F, .weight_decay = 0.1F, .gradient_divisor = 4});
    }
    result[at(comm.rank())] = r.state();
  });
  return result;
}

template <class Backend, class Rule>
void check_bits(layout const& l, sparse_optimizer_options o) {
  if (!Backend::has_ranks(l.shards())) return;
  CAPTURE(l.shards());
  CAPTURE(wire_name(o.format));
  bool const whole = !Backend::cuda || (l.shards() == 2 && o.format == wire::float4);
  int const steps = whole ? 50 : 10;
  auto const want = trained<thread_backend, Rule>(l, o, steps);
  o.offload_residual = true;
  auto const got = trained<Backend, Rule>(l, o, steps);
  for (std::size_t r = 0; r < want.size(); ++r) {
    if (got[r].weights.empty()) continue;  // the rank is another process
    CHECK(got[r] == want[r]);
    CHECK(same_bits(got[r].weights, want[0].weights));
  }
}

}  // namespace scape::testing
