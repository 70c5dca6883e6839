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

TEST_CASE("a gather that would destroy a rebuild's weights is refused before it changes any") {
  run_threads(1, [](thread_communicator& comm) {
    layout const l(100, 1);
    auto const plan = l.plan(1);
    std::vector<mask_word> const mask = {~mask_word{0}, (mask_word{1} << 36) - 1};
    std::vector<float> m(100), v(100), sums(100, 1), updated(100), weights(100, 3);
    std::vector<std::uint16_t> age(100);
    host_buffer const scratch(sparse_all_gather_bytes(l, plan, wire::float32));
    host_context const ctx{scratch.bytes()};
    rebuild_schedule<host_context> schedule(l, 0);
    auto const gather_as = [&](wire format, gather_mode mode) {
      sparse_all_gather(ctx, comm, l, plan, mask, updated, weights, format, mode);
    };
    auto const refused = [](auto const& call) { return rejects(call, {"gather_mode::delta"}); };

    single_buffer_moment_rebuild<adamw>(ctx, schedule, mask, sums, {m, v, age}, {}, weights,
                                        updated);
    CHECK(refused([&] { gather_as(wire::float32, gather_mode::add); }));
    CHECK(refused([&] { gather_as(wire::float4, gather_mode::assign); }));
    CHECK(weights == std::vector<float>(100, 3));
    gather_as(wire::float32, gather_mode::assign);
    CHECK(weights == updated);
    CHECK_NOTHROW(gather_as(wire::float4, gather_mode::add));  // The buffer is free for other uses.

    single_buffer_moment_rebuild<adamw>(ctx, schedule, mask, sums, {m, v, age}, {}, weights);
    CHECK(refused([&] { sparse_all_gather(ctx, comm, l, plan, mask, weights, wire::bfloat16); }));
    CHECK_NOTHROW(sparse_all_gather(ctx, comm, l, plan, mask, weights, wire::float32));
  });
}

TEST_CASE("by default, 16-bit weights follow updates far below their rounding on every wire") {
  run_threads(2, [](thread_communicator& comm) {
    for (auto const format :
         {wire::float32, wire::bfloat16, wire::float8, wire::float4, wire::ternary}) {
      auto opt = make_optimizer<adamw>(comm, {128, 2}, {.density = 1, .format = format});
      std::vector<bfloat16> weights(128, bfloat16(1.0F));
      std::vector<bfloat16> const gradient = weights;
      for (int t = 0; t < 200; ++t) opt.step(weights, gradient, {.lr = 0x1p-12F});
      CHECK(static_cast<float>(weights[70]) == doctest::Approx(1 - 200 * 0x1p-12).epsilon(0.004));
    }
  });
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
