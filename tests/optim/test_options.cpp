// SPDX-License-Identifier: Apache-2.0
// The defaults of damping and the warm-up, and the options that few runs set.
#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <utility>
#include <vector>

#include <scape/scape.hpp>

#include "support/bucket_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::rare_options {
namespace {

using rig = optimizer_rig<thread_backend, adamw>;
using options = sparse_optimizer_options;

void train(rig& r, int until) {
  auto const n = r.optimizer.parameters().size();
  while (r.optimizer.calls() < until)
    r.step(normal_gradient(1, r.optimizer.rank(), r.optimizer.calls(), n), {.lr = 0.01F});
}

//! Checks that two sets of options give the same sizes, weights and state beyond the warm-up.
void check_same_run(layout const& l, options const& given, options const& meant) {
  using flat = rig::optimizer_type;
  CHECK(flat::storage_bytes(l, given) == flat::storage_bytes(l, meant));
  CHECK(flat::scratch_bytes(l, given) == flat::scratch_bytes(l, meant));
  thread_backend::ranks(l.shards(), [&](auto& comm) {
    rig got(comm, l, given), want(comm, l, meant);
    train(got, 66);
    got.optimizer.synchronize(got.ctx);
    train(want, 66);
    CHECK(got.state() == want.state());
    CHECK(got.saved() == want.saved());
  });
}

TEST_CASE("a sparse run without options has the recipe's damping and warm-up") {
  auto const recipe = settings_of(recipe_name::recommended).options;
  CHECK(recipe.damping == 8);
  CHECK(recipe.ramp_steps == 64);
  auto const l = buckets::model_layout(2);
  check_same_run(l, {}, {.ramp_steps = 64, .damping = 8});
  check_same_run(l, {.buckets = 3}, {.ramp_steps = 64, .buckets = 3, .damping = 8});
  // A tensor with a density of its own makes this run sparse.
  check_same_run(l, {.density = 1}, {.density = 1, .ramp_steps = 64, .damping = 8});
}

TEST_CASE("a hierarchy without options has the recipe's damping and warm-up") {
  auto const l = buckets::model_layout(4);
  using nodes = hierarchical_optimizer<adamw, thread_communicator>;
  for (int const count : {0, 3}) {
    options const given{.buckets = count}, meant{.ramp_steps = 64, .buckets = count, .damping = 8};
    CHECK(nodes::storage_bytes(l, given, 2) == nodes::storage_bytes(l, meant, 2));
    CHECK(nodes::scratch_bytes(l, given, 2) == nodes::scratch_bytes(l, meant, 2));
    on_nodes<thread_backend>(2, 2, [&](auto& ranks) {
      auto const hash_with = [&](options const& o) {
        hierarchical_rig<thread_backend> r(ranks, l, o);
        r.train_until(6);
        return r.hash();
      };
      auto const got = hash_with(given);
      CHECK(got == hash_with(meant));
    });
  }
}

TEST_CASE("a dense run has no default damping, and neither option implies the other") {
  auto const l = buckets::model_layout(2);
  check_same_run(l, {.ramp_steps = 5}, {.ramp_steps = 5, .damping = 0});
  check_same_run(l, {.damping = 8}, {.ramp_steps = 0, .damping = 8});
  check_same_run(layout(1000, 2), {.density = 1}, {.density = 1, .ramp_steps = 0, .damping = 0});
}

TEST_CASE("default damping asks for shapes, and a sparse run without damping for a warm-up") {
  layout const shapeless(1000, 1);
  CHECK(rejects([&] { return rig::optimizer_type::storage_bytes(shapeless, {}); },
                {"storage_bytes", "parameter_span::columns", "set ramp_steps"}));
  thread_backend::ranks(1, [&](auto& comm) {
    CHECK(rejects([&] { rig::optimizer_type const opt(comm, shapeless, {}, {}); },
                  {"'parameters'", "parameter_span::columns", "set ramp_steps"}));
    CHECK(rejects([&] { rig const r(comm, buckets::model_layout(1), {.damping = 0}); },
                  {"ramp_steps is not set"}));
    CHECK(rejects([&] { rig const r(comm, shapeless, {.density = 2}); }, {"density is 2"}));
  });
}

layout scaled_model(int ranks) {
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

TEST_CASE("scales are finite, and enter the layout's fingerprint") {
  auto const scaled = [](float x) { return layout(1, 1, {{.length = 1, .lr_scale = x}}); };
  CHECK(scaled(1).fingerprint() != scaled(2).fingerprint());
  CHECK(rejects([&] { scaled(std::numeric_limits<float>::infinity()); }, {"scale"}));
}

TEST_CASE("scales equal parameter groups bitwise") {
  auto const scaled = scaled_model(3);
  std::vector<parameter_span> spans(scaled.spans().begin(), scaled.spans().end());
  std::vector<group_arguments> groups;
  for (auto& s : spans) {
    s.group = static_cast<int>(groups.size());
    groups.push_back({0.05F * s.lr_scale, 0.25F * s.decay_scale});
    s.lr_scale = s.decay_scale = 1;
  }
  layout const grouped(300, 3, spans, {.alignment = 1});
  thread_backend::ranks(3, [&](auto& comm) {
    rig got(comm, scaled, {.ramp_steps = 2}), want(comm, grouped, {.ramp_steps = 2});
    for (int t = 0; t < 5; ++t) {
      auto const gradient = normal_gradient(1, comm.rank(), t, 300);
      got.step(gradient, {.lr = 0.05F, .weight_decay = 0.25F});
      want.step(gradient, {.groups = groups});
    }
    CHECK(got.state() == want.state());
  });
}

TEST_CASE("without bias correction, a first step has the uncorrected length and a run resumes") {
  layout const l(100, 2);
  options const o{
      .ramp_steps = 0, .format = wire::float32, .bias_correction = false, .check_agreement = true};
  thread_backend::ranks(2, [&](auto& comm) {
    rig r(comm, l, o), resumed(comm, l, o);
    auto const before = r.weights[0];
    r.step(std::vector<float>(100, 1), {.lr = 0.1F});
    CHECK(before - r.weights[0] == doctest::Approx(0.1 * 0.1 / std::sqrt(0.05)).epsilon(1e-4));
    train(r, 3);
    resumed.load(r.saved());
    resumed.weights = r.weights;
    train(r, 6);
    train(resumed, 6);
    CHECK(r.state() == resumed.state());
  });
}

TEST_CASE("statistics give the overlap of consecutive masks and the residual's norm") {
  thread_backend::ranks(2, [](auto& comm) {
    constexpr std::int64_t n = 1000;
    rig r(comm, layout(n, 2), {.ramp_steps = 0, .format = wire::float32, .statistics = true});
    std::vector<char> last(at(n));
    for (int t = 0; t < 6; ++t) {
      auto const before = r.current_weights();
      auto const report = r.step(normal_gradient(1, comm.rank(), t, n), {.lr = 0.01F});
      double sent = 0, both = 0, square = 0;
      for (std::size_t j = 0; j < last.size(); ++j) {
        bool const moved = r.weights[j] != before[j];
        sent += moved ? 1 : 0;
        both += std::exchange(last[j], static_cast<char>(moved)) != 0 && moved ? 1 : 0;
      }
      for (double const e : r.residual_as_floats()) square += e * e;
      CHECK(report.mask_overlap == both / sent);
      CHECK(report.residual_norm == doctest::Approx(std::sqrt(square)));
    }
  });
}

TEST_CASE("nan_policy decides whether a NaN is sent") {
  for (auto const nan : {nan_policy::first, nan_policy::last}) {
    thread_backend::ranks(1, [&](auto& comm) {
      rig r(comm, layout(300, 1),
            {.ramp_steps = 0,
             .format = wire::float32,
             .lag = 0,
             .skip_nonfinite = false,
             .nan = nan});
      auto gradient = normal_gradient(1, 0, 0, 300);
      gradient[50] = std::numeric_limits<float>::quiet_NaN();
      r.step(gradient);
      CHECK(std::isnan(r.weights[50]) == (nan == nan_policy::first));
    });
  }
}

TEST_CASE("ranks that disagree are told on every rank") {
  layout const l(300, 3);
  thread_backend::ranks(3, [&](auto& comm) {
    bool const odd = comm.rank() == 1;
    rig denser(comm, l,
               {.density = odd ? 0.2 : 0.1, .ramp_steps = 0, .lag = 0, .check_agreement = true});
    CHECK(names_peer(1, [&] { train(denser, 1); }, {"k is 61 on rank 1 and 30 on rank 0"}));
    rig checked(comm, l, {.ramp_steps = 0, .check_agreement = true});
    if (odd) checked.weights[0] += 1;
    CHECK(names_peer(1, [&] { train(checked, 1); }, {"weights"}));
    rig unchecked(comm, l, {.ramp_steps = 0, .bias_correction = odd});
    CHECK(rejects([&] { train(unchecked, 1); }, {"bias_correction", "differ"}));
  });
}

}  // namespace
}  // namespace scape::testing::rare_options
