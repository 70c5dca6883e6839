// SPDX-License-Identifier: Apache-2.0
#include "cases/sparse_optimizer.hpp"
#include "cases/step_shapes.hpp"

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/wire.hpp>

#include "support/allocation_counter.hpp"
#include "support/counting_communicator.hpp"
#include "support/optimizer_rig.hpp"
#include "support/rank_data.hpp"
#include "support/reference_step.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing {
namespace {

//! Runs the optimizer over a float32 wire beside the reference. What was sent is what has age 0.
//! All ranks make all gradients. Weights and moments agree within `tolerance` of their size.
template <class Rule>
void check_against_reference(layout const& l, sparse_optimizer_options o, int steps,
                             std::span<group_arguments const> groups = {},
                             double tolerance = 2e-5) {
  o.format = wire::float32;
  CAPTURE(l.size());
  CAPTURE(l.shards());
  std::vector<std::vector<std::vector<float>>> gradients;  // by step and rank
  for (int t = 0; t < steps; ++t) {
    gradients.emplace_back();
    for (int r = 0; r < l.shards(); ++r) {
      gradients.back().push_back(normal_gradient(7, r, t, l.size()));
    }
  }
  // The ages of all shards after every step, from a first run.
  std::vector<std::vector<char>> sent(at(steps), std::vector<char>(at(l.size())));
  thread_backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<thread_backend, Rule> r(comm, l, o);
    for (int t = 0; t < steps; ++t) {
      r.step(gradients[at(t)][at(comm.rank())], {.lr = 0.01F, .groups = groups});
      auto const age = r.state().age;
      for (std::size_t i = 0; i < age.size(); ++i) {
        sent[at(t)][at(l.begin(comm.rank())) + i] = age[i] == 0 ? 1 : 0;
      }
    }
  });
  reference_step want(Rule::keeps_second_moment, l, o, initial_weights(l.size()));
  std::vector<reference_step> expected;
  for (int t = 0; t < steps; ++t) {
    want.step(gradients[at(t)], sent[at(t)], {.lr = 0.01F, .groups = groups});
    expected.push_back(want);
  }
  thread_backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<thread_backend, Rule> r(comm, l, o);
    double worst = 0;
    auto const compare = [&](auto const& got, auto const& reference, std::int64_t offset) {
      for (std::size_t i = 0; i < got.size(); ++i) {
        auto const x = reference[i + at(offset)];
        auto const off = std::abs(double{got[i]} - x) / (1 + std::abs(x));
        worst = detail::is_finite(off) ? std::max(worst, off) : 1e300;
      }
    };
    for (int t = 0; t < steps; ++t) {
      auto const& report =
          r.step(gradients[at(t)][at(comm.rank())], {.lr = 0.01F, .groups = groups});
      auto const& reference = expected[at(t)];
      auto const state = r.state();
      compare(state.weights, reference.w, 0);
      compare(state.residual, reference.residual[at(comm.rank())], 0);
      compare(state.m, reference.m, l.begin(comm.rank()));
      if (o.max_norm > 0)
        CHECK(report.gradient_norm == doctest::Approx(reference.norm).epsilon(1e-5));
    }
    CHECK(worst < tolerance);
  });
}

TEST_CASE("every length, number of ranks and lag equals the serial reference") {
  int variant = 0;
  for (std::int64_t const n : {0, 1, 65, 1500}) {
    for (int const ranks : {1, 2, 3, 4, 8}) {
      auto o = exact_options(0.1);
      o.lag = ++variant % 4;
      o.ramp_steps = variant % 3 == 0 ? 4 : 0;
      o.max_norm = variant % 2 == 0 ? 1.0F : 0.0F;
      layout const l(n, ranks, layout_options{.alignment = variant % 2 == 0 ? 64 : 1});
      if (variant % 2 == 0) {
        check_against_reference<adams>(l, o, 8);
      } else {
        check_against_reference<adamw>(l, o, 8);
      }
    }
  }
}

TEST_CASE_TEMPLATE("16-bit weights are those of a float training, rounded", Real, bfloat16,
                   float16) {
  check_16_bits<thread_backend, Real, Real>();
  check_16_bits<thread_backend, float, Real>();
}

TEST_CASE("spans, groups, frozen elements and empty shards equal the reference") {
  std::vector<group_arguments> const groups = {{0.01F, 0.1F}, {0.02F, 0}, {0.005F, 0.3F}};
  auto o = exact_options(0.1);
  o.max_norm = 2;
  for (int const ranks : {1, 2, 3}) {
    layout const l(300, ranks, model(), layout_options{.alignment = 1});
    check_against_reference<adamw>(l, o, 8, groups);
    check_against_reference<adams>(l, o, 8, groups);
  }
  layout const uneven(300, 4, model(), layout_options{.boundaries = {0, 0, 120, 121, 300}});
  check_against_reference<adamw>(uneven, o, 8, groups);
}

TEST_CASE("density 1 with a float32 wire is the dense optimizer, over 200 steps") {
  sparse_optimizer_options o;
  o.density = 1;
  o.max_norm = 1;
  int const steps = 200;
  std::vector<group_arguments> const groups = {{0.01F, 0.1F}};
#if defined(__FAST_MATH__)  // divisions are approximate
  constexpr double tolerance = 2e-6;
#else
  constexpr double tolerance = 1e-6;
#endif
  check_against_reference<adamw>({200, 2}, o, steps, groups, tolerance);
  check_against_reference<adamw>({100, 4}, o, steps, groups, tolerance);
}

TEST_CASE("all ranks' weights are equal to the bit after every step") {
  for (auto const format :
       {wire::float32, wire::bfloat16, wire::float8, wire::float4, wire::ternary}) {
    for (int const ranks : {2, 3}) {
      auto o = exact_options(0.1);
      o.format = format;
      o.ramp_steps = 3;
      o.max_norm = 1;
      layout const l(700, ranks, layout_options{.alignment = 1});
      constexpr int steps = 8;
      std::vector<std::vector<std::vector<float>>> seen(steps,
                                                        std::vector<std::vector<float>>(at(ranks)));
      thread_backend::ranks(ranks, [&](auto& comm) {
        optimizer_rig<thread_backend, adamw> r(comm, l, o);
        for (int t = 0; t < steps; ++t) {
          auto gradient = normal_gradient(3, comm.rank(), t, 700);
          if (t == 5 && comm.rank() == 1) {
            // With -ffast-math, GCC would replace a constant Inf or NaN by the largest float.
            std::uint32_t const volatile bits = ranks == 2 ? 0x7f800000 : 0x7fc00000;
            gradient[9] = std::bit_cast<float>(std::uint32_t{bits});
          }
          auto before = r.state();
          auto const report = r.step(gradient);
          if (t == 5) {
            ++before.skipped;
            CHECK(r.state() == before);
          }
          if (t == 6) r.load(r.saved());
          CHECK(report.skipped == (t == 5));
          CHECK((report.gradient_norm == 0) == (t == 5));
          seen[at(t)][at(comm.rank())] = r.current_weights();
        }
        CHECK(r.state().skipped == 1);
      });
      for (int t = 0; t < steps; ++t) {
        for (auto const& other : seen[at(t)]) CHECK(same_bits(other, seen[at(t)][0]));
      }
      CHECK(same_bits(seen[5][0], seen[4][0]));
      CHECK_FALSE(same_bits(seen[6][0], seen[5][0]));
    }
  }
}

TEST_CASE("any number of host threads gives the same bits") {
  layout const l(300'000, 2);  // enough for all of them
  sparse_optimizer_options const o{.density = 0.1, .ramp_steps = 2, .max_norm = 1};
  auto const want = trained<thread_backend, adamw>(l, o, 6);
  CHECK(trained<pooled_backend<2>, adamw>(l, o, 6) == want);
  CHECK(trained<pooled_backend<3>, adamw>(l, o, 6) == want);
}

TEST_CASE("a step's messages, bytes, allocations and scratch memory are what the page says") {
  constexpr std::int64_t n = 1 << 18;
  constexpr int ranks = 4;
  struct limit {
    double density, bytes;
  };
  sweep points;
  for (auto const& want : {limit{0.1, 0.18}, limit{0.04, 0.085}, limit{0.01, 0.03}}) {
    for (bool const checks : {false, true}) {
      if (points.skips()) continue;
      CAPTURE(want.density);
      sparse_optimizer_options const o{
          .density = want.density, .ramp_steps = 0, .max_norm = 1, .skip_nonfinite = checks};
      thread_backend::ranks(ranks, [&](thread_communicator& inner) {
        using counting = counting_communicator<thread_communicator>;
        counting comm(inner);
        layout const l(n, ranks);
        optimizer_rig<thread_backend, adamw, counting> r(comm, l, o);
        auto const gradient = normal_gradient(3, comm.rank(), 0, n);
        for (int t = 0; t < 3; ++t) r.optimizer.step(r.ctx, r.weights, gradient, {});
        auto const meet = [&] {
          inner.all_gather(r.ctx, {}, {}, std::array<std::int64_t, ranks>{}).wait(r.ctx);
        };
        meet();
        auto const before = allocation_count.load();
        meet();
        comm.gathers = comm.exchanges = {};
        auto const& report = r.optimizer.step(r.ctx, r.weights, gradient, {});
        meet();
        auto const after = allocation_count.load();
        meet();
        CHECK(after == before);
        CHECK(comm.exchanges.calls == 1);
        CHECK(comm.gathers.calls == (checks ? 4 : 3));
        auto const received = comm.exchanges.bytes + comm.gathers.bytes;
        CHECK(report.bytes.total() == received);
        CHECK(static_cast<double>(received) <= want.bytes * n * (ranks - 1) / ranks);
      });
    }
  }
  for (int const size : {1, 2, 4, 8}) {
    using type = sparse_optimizer<adamw, thread_communicator>;
    CHECK(static_cast<double>(type::scratch_bytes({n, size}, {.ramp_steps = 0})) <= 2.5 * n);
  }
}

}  // namespace
}  // namespace scape::testing
