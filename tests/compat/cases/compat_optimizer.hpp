// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Runs that use only c2d1980's optimizer API, against the results of that release. This file also
//! compiles with that release's headers, which is how the expected values were recorded.

#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/dense_optimizer.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "support/rank_data.hpp"

namespace scape::testing {

inline layout scaled_model(int ranks) {
  return {300,
          ranks,
          {{.name = "embedding", .offset = 0, .length = 100, .decay_scale = 0.5F},
           {.name = "norm",
            .offset = 100,
            .length = 10,
            .policy = span_policy::always,
            .decay_scale = 0},
           {.name = "frozen", .offset = 110, .length = 30, .policy = span_policy::frozen},
           {.name = "head", .offset = 140, .length = 60, .density = 0.25, .lr_scale = 2},
           {.name = "projection", .offset = 200, .length = 100}},
          layout_options{.alignment = 1}};
}

//! One rank's optimizer for scaled_model(), in memory that the test can read.
template <class Backend, class Optimizer>
struct compat_rig {
  layout model;
  typename Backend::template vector<std::byte> storage, scratch;
  typename Backend::place place;
  typename Backend::context ctx;
  Optimizer optimizer;
  typename Backend::template vector<float> weights, gradient;

  template <class Options, class... More>
  compat_rig(typename Backend::communicator& comm, Options const& options, More... more)
      : model(scaled_model(comm.size())),
        storage(Optimizer::storage_bytes(model, options)),
        scratch(Optimizer::scratch_bytes(model, options)),
        ctx(place.with(scratch)),
        optimizer(comm, model, options, storage, more...),
        weights(at(model.size()), 0.5F),
        gradient(at(model.size())) {}

  void make_gradient(int t) {
    auto const rank = optimizer.rank();
    for (std::int64_t j = 0; j < model.size(); ++j) {
      bool const frozen = j >= 110 && j < 140;
      gradient[at(j)] = frozen ? 0 : static_cast<float>(1 + rank) * normal(1, rank, t, j);
    }
  }
  step_report step(int t) {
    make_gradient(t);
    auto report = optimizer.step(ctx, std::span<float>(weights), std::span<float const>(gradient),
                                 {.lr = 0.05F, .gradient_divisor = 2});
    if constexpr (Backend::cuda) report = optimizer.report(ctx);
    return report;
  }
};

struct recorded_run {
  std::uint64_t masks = 0;  //!< a hash of all of them
  double weights = 0;       //!< a random projection of the final ones
  double reports = 0;       //!< the sum of the numbers in rank 0's
};

//! Eight steps on two ranks.
template <class Backend, class Optimizer, class Options, class... More>
void check_run(std::string const& name, recorded_run const& expected, Options const& options,
               More... more) {
  recorded_run got;
  Backend::ranks(2, [&](auto& comm) {
    compat_rig<Backend, Optimizer> rig(comm, options, more...);
    recorded_run run;
    for (int t = 0; t < 8; ++t) {
      auto const r = rig.step(t);
      run.reports += static_cast<double>(r.step) + r.gradient_norm + r.clip_factor +
                     r.mask_overlap + r.residual_norm;
      if constexpr (std::same_as<Options, sparse_optimizer_options>) {
        run.masks = scramble(run.masks, hash_of(rig.optimizer.last_mask()));
      }
    }
    for (std::int64_t j = 0; j < rig.model.size(); ++j) {
      run.weights += uniform(2, 0, 0, j) * (double{rig.weights[at(j)]} - 0.5);
    }
    if (comm.rank() == 0) got = run;
  });
  CAPTURE(name);
  CHECK(got.masks == expected.masks);
  CHECK(std::abs(got.weights - expected.weights) < 2e-5);
  CHECK(std::abs(got.reports - expected.reports) < 2e-5);
}

template <class Backend>
void check_recorded_options() {
  using sparse = sparse_optimizer<adamw, typename Backend::communicator>;
  auto const with = [](std::string const& name, recorded_run const& expected, auto change) {
    auto o = sparse_optimizer_options::staleness_aware(0.1);
    o.weight_decay = 0.25F;
    change(o);
    check_run<Backend, sparse>(name, expected, o);
  };
  with("default", {0xee04454d820e4348, -1.900332, 102.787329}, [](auto&) {});
  with("literal", {0xe994ac0bcc106a58, 0.317798, 102.787329},
       [](auto& o) { o = sparse_optimizer_options::literal(0.2); });
  with("random", {0xc757fdd20a52a12a, -0.604869, 102.787329}, [](auto& o) {
    o.statistic = statistic_kind::random;
    o.seed = 7;
    o.lag = 2;
    o.first = first_mask::statistic;
  });
  with("no lag", {0x7af1f48c13719cda, -1.416284, 102.787329}, [](auto& o) {
    o.lag = 0;
    o.bias_correction = false;
    o.unmasked = unmasked_moment::decay;
  });
  with("scalings", {0x170b610ddce5717c, -2.403353, 97.665504}, [](auto& o) {
    o.moment_scaling = age_scaling::linear;
    o.tau_max = 2.5F;
    o.clip_norm = 3;
  });
  with("warm-up", {0xc7a2a6052ec66d12, -2.103398, 101.095158}, [](auto& o) {
    o.density_ramp_steps = 5;
    o.statistics = true;
    o.clip_norm = 3;
    o.clip = clip_scope::mean_square;
  });
  check_run<Backend, dense_optimizer<adamw, typename Backend::communicator>>(
      "dense", {0x0, -5.200463, 97.665504},
      adam_options{.beta2 = 0.99F, .weight_decay = 0.25F, .clip_norm = 3});
}

struct running_maximum {
  static constexpr std::string_view name = "running_maximum";
  static constexpr bool keeps_second_moment = true;
  SCAPE_HOST_DEVICE static float second_moment(float beta2, float, float, float v, float g) {
    return beta2 * v > g * g ? beta2 * v : g * g;
  }
};

struct oldest_first {
  static constexpr bool before_send = true;
  float weight = 0;
  SCAPE_HOST_DEVICE float operator()(statistic_input const& in) const noexcept {
    return weight * in.age + in.residual + static_cast<float>((in.element + in.step) % 3);
  }
};

//! `pinned` is the argument that the constructor on streams has before the statistic.
template <class Backend, class... Pinned>
void check_recorded_user_types(Pinned... pinned) {
  using optimizer =
      sparse_optimizer<running_maximum, typename Backend::communicator, float, oldest_first>;
  check_run<Backend, optimizer>("user types", {0x4dbca18716031edd, -0.219273, 102.787329},
                                sparse_optimizer_options{}, pinned..., oldest_first{2});
}

}  // namespace scape::testing
