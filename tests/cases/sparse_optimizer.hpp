// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a step of the sparse optimizer promises, on any backend with ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <sstream>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/layout.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/wire.hpp>

#include "cases/bounded_staleness.hpp"
#include "support/backends.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"
#include "support/trained.hpp"

namespace scape::testing {

//! Matrices, vectors that are always sent, a frozen table, densities and groups of their own; 300.
inline std::vector<parameter_span> model() {
  return {{.name = "wte", .offset = 0, .length = 100},
          {.name = "ln.g", .offset = 100, .length = 10, .policy = span_policy::always, .group = 1},
          {.name = "pos", .offset = 110, .length = 37, .policy = span_policy::frozen},
          {.name = "ln.b", .offset = 147, .length = 3, .policy = span_policy::always, .group = 1},
          {.name = "head", .offset = 150, .length = 50, .density = 0.25, .group = 2},
          {.name = "never", .offset = 200, .length = 20, .density = 0},
          {.name = "proj", .offset = 220, .length = 80}};
}

TEST_CASE_TEMPLATE("nothing is lost: what a rank has not sent waits, on every wire", Backend,
                   COMMUNICATORS) {
  // One rank, beta1 = 1/2 and integers: everything accumulated is exact, and what was sent is in m
  // as long as only the last step brought something.
  for (auto const format :
       {wire::float32, wire::bfloat16, wire::float8, wire::float4, wire::ternary}) {
    auto o = exact_options(0.25);
    o.format = format;
    layout const l(600, 1);
    Backend::ranks(1, [&](auto& comm) {
      optimizer_rig<Backend, adams> r(comm, l, o);
      std::vector<double> accumulated(600), sent(600);
      std::vector<float> before(600);
      for (int t = 0; t < 10; ++t) {
        auto const gradient = integer_gradient(5, 0, t, 600, 1000);
        r.step(gradient);
        auto const state = r.state();
        bool exact = true;
        for (std::size_t j = 0; j < 600; ++j) {
          accumulated[j] += 0.5 * double{gradient[j]};
          // m' = m / 2 + u where it was sent
          if (state.age[j] == 0) sent[j] += double{state.m[j]} - 0.5 * double{before[j]};
          exact = exact && accumulated[j] == sent[j] + double{state.residual[j]};
        }
        CHECK(exact);
        before = state.m;
      }
    });
  }
}

TEST_CASE_TEMPLATE("all backends have the same bits, wherever the residual is", Backend,
                   ALL_COMMUNICATORS) {
  sparse_optimizer_options o{.density = 0.1, .ramp_steps = 5, .max_norm = 1};
  bool first = true;
  sweep points;
  for (int const ranks : {1, 2, 3, 4, 7, 8}) {
    if (Backend::cuda && ranks == 7) continue;  // an emulator is slow: one of the rules each time
    layout const l(1031, ranks, layout_options{.alignment = 1});
    for (auto const format : {wire::float32, wire::float8, wire::float4, wire::ternary}) {
      if (points.skips()) continue;
      o.format = format;
      o.lag = 1;
      if (!Backend::cuda || first) check_bits<Backend, adamw>(l, o);
      o.lag = 2;
      if (!Backend::cuda || !first) {
        check_bits<Backend, adams>({300, ranks, model(), {.alignment = 1}}, o);
      }
      first = !first;
    }
    first = !first;  // so that each format meets each rule
  }
}

TEST_CASE_TEMPLATE("a gradient of frozen elements is never looked at", Backend, COMMUNICATORS) {
  layout const l(300, 1, model());
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adamw> a(comm, l, exact_options(0.1)), b(comm, l, exact_options(0.1));
    for (int t = 0; t < 35; ++t) {  // beyond detail::longest_silence
      auto gradient = normal_gradient(3, 0, t, 300);
      a.step(gradient);
      std::fill_n(gradient.begin() + 110, 37, std::numeric_limits<float>::quiet_NaN());
      CHECK_FALSE(b.step(gradient).skipped);
      CHECK(a.state() == b.state());
    }
    auto const age = b.state().age;  // they may be trained one day
    CHECK(std::ranges::count(std::span(age).subspan(110, 37), 0) == 37);
    auto const first = initial_weights(300);
    CHECK(std::equal(first.begin() + 110, first.begin() + 147, b.weights.begin() + 110));
  });
}

TEST_CASE_TEMPLATE("waiting within a step changes nothing", Backend, COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  auto o = exact_options(0.25);
  o.lag = 2;  // a mask is on its way
  std::vector<float> weights[2];
  for (bool const waits : {false, true}) {
    Backend::ranks(2, [&](auto& comm) {
      optimizer_rig<Backend, adams> r(comm, {300, 2}, o);
      std::vector<typename Backend::template vector<float>> gradients;
      for (int t = 0; t < 8; ++t) {
        auto const g = normal_gradient(5, comm.rank(), t, 300);
        std::span const gradient(std::as_const(gradients.emplace_back(g.begin(), g.end())));
        r.optimizer.check(r.ctx, std::span(r.weights), gradient);
        r.optimizer.reduce(r.ctx, gradient);
        if (waits) r.optimizer.synchronize(r.ctx);
        r.optimizer.update(r.ctx, std::span(r.weights), gradient);
        if (waits) r.optimizer.wait_for_masks(r.place.with({}));
      }
      r.optimizer.synchronize(r.ctx);
      if (comm.rank() == 0) weights[waits] = r.current_weights();

      // A refused file has taken the memory of the step's messages.
      std::span const gradient(std::as_const(gradients.back()));
      r.optimizer.check(r.ctx, std::span(r.weights), gradient);
      r.optimizer.reduce(r.ctx, gradient);
      std::istringstream nothing;
      CHECK_THROWS_AS(static_cast<void>(r.optimizer.read(r.ctx, nothing)), scape::checkpoint_error);
      CHECK_THROWS_AS(r.optimizer.update(r.ctx, std::span(r.weights), gradient),
                      scape::argument_error);
    });
  }
  CHECK(same_bits(weights[0], weights[1]));
}

TEST_CASE_TEMPLATE("weights that are changed between steps stay so", Backend, COMMUNICATORS) {
  layout const l(200, 2);
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, {.density = 0.1, .ramp_steps = 0});
    for (int t = 0; t < 20; ++t) {
      r.step(normal_gradient(3, comm.rank(), t, 200), {.lr = 1e-3F});
      if (t == 9) r.set_weights(std::vector<float>(200, 5));
    }
    for (auto const w : r.current_weights()) CHECK(std::abs(w - 5) < 0.1F);
  });
}

TEST_CASE_TEMPLATE("the arguments need not be set", Backend, COMMUNICATORS) {
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adamw> r(comm, {64, 1}, exact_options(1));
    r.optimizer.step(r.ctx, r.weights, typename Backend::template vector<float>(64, 1.0F));
    r.optimizer.synchronize(r.ctx);
    CHECK(initial_weights(64)[0] - r.current_weights()[0] > 5e-4F);
  });
}

TEST_CASE_TEMPLATE("one rank's spike is clipped and gone, also where it was not sent", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(2000, 2);
  sparse_optimizer_options const o{.density = 0.1, .ramp_steps = 0, .max_norm = 50};
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adamw> r(comm, l, o);
    for (int t = 0; t < 10; ++t) {
      auto gradient = normal_gradient(3, comm.rank(), t, 2000);
      if (t == 5 && comm.rank() == 1) {
        for (auto& g : gradient) g *= 1e6F;
      }
      CHECK(r.step(gradient).gradient_norm < 100);
    }
    for (auto const x : r.state().residual) CHECK(std::abs(x) < 3);
  });
}

TEST_CASE_TEMPLATE("a spike that nothing clips neither throws a weight far away nor holds it",
                   Backend, COMMUNICATORS) {
  if (Backend::cuda) return;  // 600 steps, with the host's bits
  auto const check = [&]<class Rule>(Rule, float spike) {
    Backend::ranks(1, [&](auto& comm) {
      auto o = exact_options(1);
      o.format = wire::bfloat16;  // a quantization block would clip the spike
      optimizer_rig<Backend, Rule> r(comm, {64, 1}, o);
      std::vector<float> gradient(64, 1);
      auto const train = [&](int steps) {
        auto const before = r.current_weights()[5];
        for (int t = 0; t < steps; ++t) r.step(gradient, {.lr = 1e-3F});
        return before - r.current_weights()[5];
      };
      train(5);
      gradient[5] = spike;
      CHECK(std::abs(train(1)) < 0.01F);
      gradient[5] = 1;
      CHECK(std::abs(train(500)) < 0.6F);
      CHECK(train(100) > 0.09F);
    });
  };
  for (float const spike : {-1e30F, 1e10F, 1e20F, 3e38F}) {
    check(adams(), spike);
    check(adamw(), spike);
  }
}

TEST_CASE_TEMPLATE("the first gradient after a long silence moves a weight by a few steps", Backend,
                   COMMUNICATORS) {
  layout const l(200, 1);
  auto const check = [&]<class Rule>(Rule) {
    Backend::ranks(1, [&](auto& comm) {
      optimizer_rig<Backend, Rule> r(comm, l, {.density = 0.1, .ramp_steps = 0});
      auto const before = initial_weights(200);
      int const steps = Backend::cuda ? 60 : 1000;
      for (int t = 0; t < steps + 5; ++t) {
        auto gradient = normal_gradient(3, 0, t, 200);
        if (t < steps) std::fill_n(gradient.begin(), 100, 0.0F);
        r.step(gradient, {.lr = 1e-3F});
      }
      for (std::size_t j = 0; j < 100; ++j) CHECK(std::abs(r.weights[j] - before[j]) < 0.02);
    });
  };
  check(adams());
  check(adamw());
}

TEST_CASE_TEMPLATE("ranks that start differently are told so and change nothing", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(3)) return;
  Backend::ranks(3, [&](auto& comm) {
    bool const odd = comm.rank() == 1;
    layout const l(200, 3), longer(201, 3, layout_options{.boundaries = {0, 67, 134, 201}}),
        other(200, 3, std::vector<parameter_span>{{.name = "a", .length = 200}});
    auto const o = exact_options(0.1);
    auto denser = o, narrow = o;
    denser.density = 0.2;
    narrow.format = wire::bfloat16;
    using rig = optimizer_rig<Backend, adams>;
    auto const step = [&](auto& r, step_arguments const& arguments = {}) {
      return r.step(normal_gradient(3, comm.rank(), 0, std::ssize(r.weights)), arguments);
    };
    auto const refused = [&](rig&& r, std::string_view what, step_arguments const& arguments = {}) {
      auto const before = r.state();
      auto const peer = odd ? "of rank 0 differ" : "of rank 1 differ";
      return rejects([&] { step(r, arguments); }, {what, peer}) && r.state() == before;
    };
    CHECK(refused({comm, odd ? longer : l, o}, odd ? "201 and 200" : "200 and 201"));
    CHECK(refused({comm, odd ? other : l, o}, "the layout"));
    optimizer_rig<Backend, adamw> with_adamw(comm, l, o);
    rig with_adams(comm, l, o);
    CHECK(rejects([&] { odd ? step(with_adamw) : step(with_adams); },
                  {"the rule", odd ? "of rank 0 differ" : "of rank 1 differ"}));
    CHECK(refused({comm, l, odd ? denser : o}, odd ? "0.2 and 0.1" : "0.1 and 0.2"));
    CHECK(refused({comm, l, odd ? narrow : o}, odd ? "16 and 4" : "4 and 16"));
    CHECK(refused({comm, l, o}, "the learning rates", {.lr = odd ? 1e-3F : 2e-3F}));

    rig r(comm, l, o);
    auto weights = initial_weights(200);
    if (odd) {  // two signs
      for (std::size_t const j : {3U, 5U}) weights[j] = -weights[j];
    }
    r.set_weights(weights);
    CHECK(rejects([&] { step(r); }, {"the weights", "differ"}));
    r.set_weights(initial_weights(200));
    CHECK_FALSE(step(r).skipped);
  });
}

TEST_CASE_TEMPLATE("a mask has the best of its shard, and nothing waits for ever", Backend,
                   COMMUNICATORS) {
  auto o = exact_options(0.1);
  layout const l(500, 1);
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, o);
    r.step(normal_gradient(3, 0, 0, 500));
    std::vector<char> ever(500);
    for (int t = 1; t < 60; ++t) {
      auto const before = r.state();
      auto const score = [&](std::size_t j) {
        if (before.age[j] >= 15) return 1e6 * before.age[j];  // overdue
        return std::abs((double{before.m[j]} + double{before.residual[j]}) * (1.0 + before.age[j]));
      };
      r.step(normal_gradient(3, 0, t, 500));
      auto const after = r.state();
      double worst_sent = std::numeric_limits<double>::infinity(), best_left = 0;
      int sent = 0;
      for (std::size_t j = 0; j < 500; ++j) {
        if (after.age[j] == 0) {
          worst_sent = std::min(worst_sent, score(j));
          ever[j] = 1;
          ++sent;
        } else {
          best_left = std::max(best_left, score(j));
        }
      }
      CHECK(sent == 50);
      CHECK(worst_sent >= best_left * (1 - 1e-6));
    }
    CHECK(std::ranges::count(ever, 0) == 0);
  });
}

//! Weights of 16 bits train as floats do, and are those, rounded.
template <class Backend, class Weight, class Gradient>
void check_16_bits() {
  Backend::ranks(2, [](auto& comm) {
    layout const l(300, 2, model());
    auto o = exact_options(0.1);
    o.format = wire::float32;
    o.max_norm = 1;
    o.ramp_steps = 3;
    optimizer_rig<Backend, adams> plain(comm, l, o);
    o.master_weights = true;
    optimizer_rig<Backend, adams> r(comm, l, o);
    typename Backend::template vector<Weight> weights;
    typename Backend::template vector<Gradient> gradient(300);
    for (auto& w : plain.weights) w = static_cast<float>(weights.emplace_back(w));
    for (int t = 0; t < 6; ++t) {
      auto values = normal_gradient(5, comm.rank(), t, 300);
      if (t == 2) values[3] = std::numeric_limits<float>::infinity();  // skipped
      for (std::size_t i = 0; i < values.size(); ++i) {
        values[i] = static_cast<float>(gradient[i] = Gradient(values[i]));
      }
      plain.step(values);
      r.optimizer.step(r.ctx, std::span(weights), std::span<Gradient const>(gradient), {});
      r.optimizer.synchronize(r.ctx);
    }
    std::int64_t wrong = 0;
    for (std::size_t i = 0; i < weights.size(); ++i) {
      wrong += static_cast<float>(weights[i]) != static_cast<float>(Weight(plain.weights[i]));
    }
    CHECK(wrong == 0);
    if constexpr (detail::has_half_range<Weight>) {
      // The first step adds lr. Rounded to nearest, that would be 4096, and the weights infinite.
      optimizer_rig<Backend, adams> high(comm, {300, 2}, {.density = 1, .format = wire::float4});
      std::ranges::fill(weights, Weight(61440.0F));
      std::ranges::fill(gradient, Gradient(-1.0F));
      high.optimizer.step(high.ctx, std::span(weights), std::span<Gradient const>(gradient),
                          {.lr = 3500});
      high.optimizer.synchronize(high.ctx);
      CHECK(std::ranges::all_of(weights, [](Weight w) { return static_cast<float>(w) == 63488; }));
    }
  });
}

TEST_CASE_TEMPLATE("wrong options and arguments are refused and change nothing", Backend,
                   COMMUNICATORS) {
  layout const l(100, 1);
  Backend::ranks(1, [&](auto& comm) {
    using rig = optimizer_rig<Backend, adamw>;
    auto const refused = [&](auto change, std::string_view text) {
      auto o = exact_options(0.1);
      change(o);
      return rejects([&] { rig(comm, l, o); }, {"sparse_optimizer", text});
    };
    CHECK(refused([](auto& o) { o.ramp_steps = -1; }, "set ramp_steps"));
    CHECK(refused([](auto& o) { o.ramp_steps = -1, o.damping = 0; }, "ramp_steps is not set"));
    CHECK(refused([](auto& o) { o.density = 2; }, "density"));
    CHECK(refused([](auto& o) { o.beta1 = 1; }, "beta1"));
    CHECK(refused([](auto& o) { o.epsilon = 0; }, "epsilon"));
    CHECK(refused([](auto& o) { o.lag = -1; }, "lag"));
    CHECK(rejects([&] { rig(comm, {100, 2}, exact_options(0.1)); }, {"is 1, expected 2"}));

    rig r(comm, l, exact_options(0.1));
    r.step(normal_gradient(3, 0, 0, 100));
    auto const before = r.state();
    auto const gradient = normal_gradient(3, 0, 1, 100);
    auto const nan = std::numeric_limits<float>::quiet_NaN();
    CHECK(rejects([&] { r.step(normal_gradient(3, 0, 1, 99)); }, {"gradient", "99", "100"}));
    CHECK(rejects([&] { r.step(gradient, {.lr = nan}); }, {"learning rate"}));
    CHECK(rejects([&] { r.step(gradient, {.gradient_divisor = 0}); }, {"gradient_divisor"}));
    std::vector<group_arguments> const two(2);
    CHECK(rejects([&] { r.step(gradient, {.groups = two}); }, {"group arguments", "2", "1"}));
    CHECK(r.state() == before);
    r.step(gradient);
    CHECK(r.steps() == 2);

    std::vector<parameter_span> const spans{{.length = 60},
                                            {.offset = 60, .length = 40, .group = 1}};
    rig grouped(comm, {100, 1, spans}, exact_options(0.1));
    CHECK(rejects([&] { grouped.optimizer.set_arguments(grouped.ctx, {.weight_decay = 0.1F}); },
                  {"group arguments", "0", "2"}));
    grouped.optimizer.set_arguments(grouped.ctx, {.lr = 0.1F});
  });
}

}  // namespace scape::testing
