// SPDX-License-Identifier: Apache-2.0
//! @file
//! The standalone rebuild on the host, and the optimizers that are composed of the primitives.

#include <doctest/doctest.h>

#include <sstream>

#include "../examples/compose/composed_adam.hpp"
#include "cases/moment_rebuild.hpp"
#include "support/sweep.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("the composed primitives give bitwise the weights of sparse_optimizer", Rule,
                   adams, adamw) {
  for (int const ranks : {1, 2, 3, 4, 8}) {
    auto const l = random_layout(static_cast<unsigned>(2 * ranks), ranks, 2000);
    run_threads(ranks, [&](thread_communicator& comm) {
      sweep points;
      for (auto const format : all_wires) {
        if (points.skips()) continue;
        compose::composed_adam<Rule, thread_communicator> composed({}, comm, l, 0.1, format);
        auto library =
            make_optimizer<Rule>(comm, l, {.density = 0.1, .ramp_steps = 0, .format = format});
        auto weights = initial_weights(l.size()), expected = weights;
        for (int step = 0; step < 45; ++step) {
          auto gradient = integer_gradient(1, comm.rank(), step, l.size(), 1000);
          if (step < 40) std::fill_n(gradient.begin(), 50, 0.0F);  // a long time without a gradient
          composed.step(weights, gradient, {.lr = 1e-2F, .weight_decay = 0.1F});
          library.step(expected, gradient, {.lr = 1e-2F, .weight_decay = 0.1F});
        }
        CHECK(same_bits(weights, expected));
      }
    });
  }
}

TEST_CASE("the composed primitives follow sparse_optimizer bitwise with damping and with a delay") {
  std::vector<parameter_span> const spans = {
      {.name = "wide", .offset = 0, .length = 1480, .columns = 37},
      {.name = "bias", .offset = 1480, .length = 20, .policy = span_policy::always},
      {.name = "narrow", .offset = 1500, .length = 300, .columns = 12}};
  auto const compare = [&](int ranks, wire format, int delay, int damping) {
    layout const l(1800, ranks, spans);
    run_threads(ranks, [&](thread_communicator& comm) {
      compose::composed_adam<adamw, thread_communicator> composed({}, comm, l, 0.1, format,
                                                                  damping);
      auto library = make_optimizer<adamw>(
          comm, l, {.ramp_steps = 0, .format = format, .delay = delay, .damping = damping});
      auto weights = initial_weights(l.size()), expected = weights;
      for (int step = 0; step < 41; ++step) {  // beyond 32, where refreshes become rarer
        auto const gradient = normal_gradient(1, comm.rank(), step, l.size());
        composed.deliver();
        composed.send(gradient, {.lr = 1e-2F, .weight_decay = 0.1F});
        composed.update(weights);
        if (delay == 0) composed.deliver();
        library.step(expected, gradient, {.lr = 1e-2F, .weight_decay = 0.1F});
        library.wait_for_masks();  // the two share a communicator
        CHECK(same_bits(weights, expected));
      }
      composed.deliver();
      composed.synchronize();
    });
  };
  compare(1, wire::float8, 0, 8);
  compare(2, wire::float32, 0, 3);
  compare(3, wire::ternary, 1, 8);
  compare(2, wire::float4, 1, 0);
}

TEST_CASE("make_optimizer owns an offloaded residual, takes a pool, and resumes bitwise") {
  run_threads(2, [](thread_communicator& comm) {
    host_pool pool(2);
    auto first = make_optimizer<adamw>(comm, {900, 2}, {.ramp_steps = 0, .offload_residual = true});
    auto second = make_optimizer<adamw>(comm, {900, 2}, {.ramp_steps = 0}, &pool);
    CHECK(second.context().pool == &pool);
    auto weights = initial_weights(900);
    auto const gradient = normal_gradient(1, comm.rank(), 0, 900);
    for (int step = 0; step < 3; ++step) first.step(weights, gradient, {.lr = 0.1F});
    std::stringstream file;
    first.save(file);
    second.load(file);
    auto resumed = weights;
    second.set_arguments({.lr = 0.1F});
    second.step(resumed, gradient);
    first.step(first.context(), weights, gradient);
    CHECK(same_bits(resumed, weights));
    CHECK(second.report().step == 3);
    CHECK(rejects(
        [&] {
          static_cast<void>(make_optimizer<adamw>(comm, {900, 2}, {.density = 2}));
        },
        {"density"}));
  });
}

}  // namespace scape::testing
