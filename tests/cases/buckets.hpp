// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step during the backward pass, on any backend with ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <numeric>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/comm/gather_values.hpp>

#include "support/backends.hpp"
#include "support/bucket_rig.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/reference_step.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::buckets {

template <class Backend>
using rig = optimizer_rig<Backend, adamw>;

inline constexpr float not_a_number = std::numeric_limits<float>::quiet_NaN();

template <class T>
std::vector<T> gathered(auto const& ctx, auto& comm, T own) {
  return detail::gather_values("test", ctx, comm, std::vector{own});
}

//! Every step has two micro-batches. What a step has sent shows in the weights.
template <class Backend>
void check_against_reference(int ranks, double density) {
  auto l = model_layout(ranks);
  if (density == 1) l = layout(l.size(), ranks, {{"a", 0, 1000}, {"b", 1000, l.size() - 1000}});
  sparse_optimizer_options const o{
      .density = density, .ramp_steps = 0, .max_norm = 25, .format = wire::float32, .buckets = 4};
  step_arguments const arguments{.lr = 0.01F, .weight_decay = 0.1F, .gradient_divisor = 2};
  Backend::ranks(ranks, [&](auto& comm) {
    rig<Backend> r(comm, l, o);
    reference_step want(true, l, o, r.current_weights());
    for (int t = 0; t < 4; ++t) {
      std::vector<std::vector<float>> sums;
      sums.reserve(at(ranks));
      for (int p = 0; p < ranks; ++p) {
        sums.push_back(
            make_vector(l.size(), [&](auto j) { return normal(1, p, t, j) + normal(2, p, t, j); }));
      }
      auto const before = r.current_weights(), first = normal_gradient(1, comm.rank(), t, l.size());
      decltype(r.weights) const micro_batch(first.begin(), first.end());
      r.optimizer.set_arguments(r.ctx, arguments);
      add_tensors(r.optimizer, r.ctx, micro_batch, backwards(l), false);
      auto const report =
          take_step(r, normal_gradient(2, comm.rank(), t, l.size()), backwards(l), arguments);
      auto const sent = make_vector(
          l.size(), [&](auto j) { return static_cast<char>(r.weights[at(j)] != before[at(j)]); });
      want.step(sums, sent, arguments);
      CHECK(std::ranges::count(sent, 1) ==
            std::llround(report.density * static_cast<double>(l.size())));
      CHECK((t == 0 || density == 1 || report.density < 0.16));
      CHECK(report.gradient_norm == doctest::Approx(want.norm).epsilon(1e-6));
      double worst = 0;
      for (std::size_t j = 0; j < want.w.size(); ++j)
        worst = std::max(worst, std::abs(want.w[j] - double{r.weights[j]}));
      CHECK(worst < 1e-6);
    }
  });
}

TEST_CASE_TEMPLATE("steps with buckets are those of the serial reference", Backend, COMMUNICATORS) {
  if (Backend::has_ranks(2)) check_against_reference<Backend>(2, 0.1);
  if (Backend::has_ranks(3)) check_against_reference<Backend>(3, 1);
}

//! A hash of weights and state after some steps, of which one is skipped. With `varies`, each rank
//! has an order of its own, and leaves the unused tensor out in place of handing over zeros.
template <class Backend, class Comm>
std::uint64_t trained_hash(Comm& comm, layout const& l, sparse_optimizer_options const& o,
                           bool varies) {
  rig<Backend> r(comm, l, o);
  for (int t = 0; t < 5; ++t) {
    auto gradient = normal_gradient(9, comm.rank(), t, l.size());
    std::ranges::fill(tensor_in(l, unused, std::span(gradient)), 0.0F);
    std::ranges::fill(tensor_in(l, padding, std::span(gradient)), not_a_number);
    if (t == 2 && comm.rank() == 0) gradient[5] = not_a_number;
    auto order = varies ? shuffled(l, 10 * t + comm.rank()) : backwards(l);
    if (varies && t % 2 == 0) std::erase(order, unused);
    CHECK(take_step(r, gradient, order, {.lr = 0.05F}).skipped == (t == 2));
    if (varies && t == 3) r.load(r.saved());
  }
  auto const weights = hash_of<float>(r.current_weights());
  r.optimizer.synchronize(r.ctx);
  CHECK(std::ranges::count(gathered(r.ctx, comm, weights), weights) == comm.size());
  return scramble(weights, hash_of<char>(r.saved()));
}

TEST_CASE_TEMPLATE("buckets that share all-to-alls keep their bits", Backend, COMMUNICATORS) {
  Backend::ranks(Backend::cuda ? 2 : 3, [](auto& comm) {
    auto const with = [&](int chunks) {
      return trained_hash<Backend>(comm, model_layout(comm.size()),
                                   {.ramp_steps = 1, .max_norm = 1, .chunks = chunks, .buckets = 5},
                                   true);
    };
    CHECK(with(3) == with(0));  // groups of one and two; by default of one, or on CUDA of all
  });
}

TEST_CASE_TEMPLATE("step() with buckets equals add_gradient() and finish_step()", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  auto const l = model_layout(2);
  auto const check = [&](sparse_optimizer_options const& o) {
    Backend::ranks(2, [&](auto& comm) {
      auto const trained = [&](bool by_tensor) {
        rig<Backend> r(comm, l, o);
        for (int t = 0; t < 5; ++t) {
          auto gradient = normal_gradient(9, comm.rank(), t, l.size());
          if (t == 2 && comm.rank() == 0) gradient[5] = not_a_number;
          step_arguments const arguments{.lr = 0.05F, .gradient_divisor = 2, .flush = t == 4};
          by_tensor ? take_step(r, gradient, backwards(l), arguments) : r.step(gradient, arguments);
        }
        auto const state = r.state();
        CHECK(state.skipped == 1);
        return std::pair(state, r.saved());
      };
      auto const got = trained(/*by_tensor=*/false), want = trained(/*by_tensor=*/true);
      CHECK((got == want));
    });
  };
  check({.ramp_steps = 2, .max_norm = 1, .buckets = 4, .residual_format = wire::bfloat16});
  check({.ramp_steps = 2, .max_norm = 1, .buckets = 3, .delay = 1, .damping = 2});
}

TEST_CASE_TEMPLATE("a flush delivers the whole residual, and the next step is sparse again",
                   Backend, COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  auto const l = model_layout(2);
  for (auto const& [buckets, lag] : {std::pair{0, 0}, std::pair{0, 1}, std::pair{4, 2}}) {
    sparse_optimizer_options const o{
        .ramp_steps = 0, .format = wire::float32, .lag = lag, .buckets = buckets};
    Backend::ranks(2, [&](auto& comm) {
      rig<Backend> r(comm, l, o);
      reference_step want(true, l, o, r.current_weights());
      for (int t = 0; t < 6; ++t) {
        step_arguments const arguments{.lr = 0.01F, .flush = t == 3};
        auto const all = make_vector(
            2, [&](auto p) { return normal_gradient(1, static_cast<int>(p), t, l.size()); });
        auto const before = r.current_weights();
        auto const& own = all[at(comm.rank())];
        auto const report =
            o.buckets > 0 ? take_step(r, own, backwards(l), arguments) : r.step(own, arguments);
        auto const now = r.state();
        auto const sent = make_vector(l.size(), [&](auto j) {
          return static_cast<char>(now.weights[at(j)] != before[at(j)]);
        });
        want.step(all, sent, arguments);
        if (t < 2) continue;
        CHECK((report.density > 0.98) == arguments.flush);
        CHECK((std::ranges::count(now.residual, 0.0F) == l.size()) == arguments.flush);
      }
      double worst = 0;
      for (std::size_t j = 0; auto const w : r.current_weights())
        worst = std::max(worst, std::abs(want.w[j++] - double{w}));
      CHECK(worst < 1e-6);
      r.optimizer.synchronize(r.ctx);
    });
  }
}

TEST_CASE_TEMPLATE("buckets give the threads' bits in any order, offloaded, and after a resume",
                   Backend, COMMUNICATORS) {
  sweep points;
  auto const check = [&](layout const& l, sparse_optimizer_options const& o) {
    if (points.skips() || !Backend::has_ranks(l.shards())) return;
    INFO(l.shards(), " ranks, ", o.buckets, " buckets, lag ", o.lag, ", ", wire_name(o.format));
    std::vector<std::uint64_t> want(at(l.shards()));
    thread_backend::ranks(l.shards(), [&](auto& comm) {
      want[at(comm.rank())] = trained_hash<thread_backend>(comm, l, o, false);
    });
    auto other = o;
    other.offload_residual = other.overlap_forward = true;
    Backend::ranks(l.shards(), [&](auto& comm) {
      CHECK(trained_hash<Backend>(comm, l, other, true) == want[at(comm.rank())]);
    });
  };
  constexpr auto half = wire::bfloat16;
  check(model_layout(2), {.ramp_steps = 2, .max_norm = 1, .buckets = 4, .residual_format = half});
  check(model_layout(1), {.ramp_steps = 0, .format = wire::float32, .buckets = 1});
  check(model_layout(3), {.ramp_steps = 0, .format = wire::float8, .lag = 2, .buckets = 3});
  check(model_layout(2, 8),
        {.ramp_steps = 0, .format = half, .buckets = 5, .residual_format = half});
  check(model_layout(4), {.ramp_steps = 0, .max_norm = 1, .statistics = true, .buckets = 100});
}

TEST_CASE_TEMPLATE("a NaN in the last bucket to be sent changes no weight and loses nothing finite",
                   Backend, COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  auto const l = model_layout(2);
  auto o = exact_options(0.1);
  o.buckets = 4;
  Backend::ranks(2, [&](auto& comm) {
    rig<Backend> r(comm, l, o);
    //! Of all ranks; exact, and different if anything is in another place.
    auto const mass = [&](std::vector<float> const& values) {
      double own = 0;
      for (std::size_t j = 0; j < values.size(); ++j)
        own += double{values[j]} * static_cast<double>(j + 1);
      r.optimizer.synchronize(r.ctx);
      auto const all = gathered(r.ctx, comm, own);
      return std::reduce(all.begin(), all.end());
    };
    for (int t = 0; t < 2; ++t)
      take_step(r, integer_gradient(3, comm.rank(), t, l.size()), backwards(l));
    auto before = r.state();
    auto gradient = integer_gradient(3, comm.rank(), 2, l.size()), finite = gradient;
    std::ranges::fill(tensor_in(l, padding, std::span(finite)), 0.0F);
    if (comm.rank() == 1) {
      gradient[0] = not_a_number;
      std::ranges::fill(tensor_in(l, embedding, std::span(finite)), 0.0F);
    }
    CHECK(take_step(r, gradient, backwards(l)).skipped);
    auto const after = r.state();
    CHECK(mass(after.residual) == mass(before.residual) + 0.5 * mass(finite));
    before.residual = after.residual;
    ++before.skipped;
    CHECK(after == before);
    CHECK(!take_step(r, finite, backwards(l)).skipped);
  });
}

}  // namespace scape::testing::buckets
