// SPDX-License-Identifier: Apache-2.0
// c2d1980's layout and optimizer API on the host.
#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <limits>
#include <sstream>
#include <vector>

#include <scape/agreement.hpp>
#include <scape/optim/published_adams.hpp>

#include "compat/cases/compat_optimizer.hpp"
#include "support/raises.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::released_api {
namespace {

using options = sparse_optimizer_options;
using optimizer = sparse_optimizer<adamw, thread_communicator>;
using rig = compat_rig<thread_backend, optimizer>;

template <class Span>
concept takes_positional_scales = requires {
  Span{"w", 0, 1, span_policy::sparse, 0.5, 1, 0};
};
static_assert(!takes_positional_scales<parameter_span>, "they would become group 1, lr_scale 0");

}  // namespace

TEST_CASE("options, rules and statistics give the masks, weights and reports of c2d1980") {
  check_recorded_options<thread_backend>();
  check_recorded_user_types<thread_backend>();
  check_run<thread_backend, sparse_optimizer<adams, thread_communicator>>(
      "adams", {0xee04454d820e4348, 0.192726, 102.787329}, options::staleness_aware(0.1));
}

TEST_CASE("a layout has scales, offsets and byte counts") {
  auto const l = scaled_model(2);
  REQUIRE(l.scales(1).size() == 2);
  CHECK(l.scales(1)[0].range == index_range{0, 50});
  CHECK(l.scales(1)[0].lr_scale == 2);
  CHECK(l.scales(0)[2].frozen);
  auto const plan = l.plan(0.1);
  CHECK(plan.offsets == std::vector<std::int64_t>{0, 23, 46});
  CHECK(send_plan{{1, 2}, {1, 2}}.total() == 3);
  CHECK(std::ranges::equal(l.mask_counts(), std::array{3, 3}));
  CHECK(l.value_wire_bytes(plan, 0, 4) == 92);
  CHECK(l.mask_wire_bytes() == 24);
  CHECK(l.mask_wire_bytes(plan, 0) == 16);
  CHECK(l.index_words(plan) == 50);
  CHECK_FALSE(l.mask_as_indices(plan));
  CHECK(l.model_fingerprint() == scaled_model(3).model_fingerprint());
  CHECK(l.model_fingerprint() != layout(300, 2).model_fingerprint());
  auto const scaled = [](float x) { return layout(1, 1, {{.length = 1, .lr_scale = x}}); };
  CHECK(scaled(1).fingerprint() != scaled(2).fingerprint());
  CHECK(rejects([&] { scaled(std::numeric_limits<float>::infinity()); }, {"scale"}));
}

TEST_CASE("with today's update, scales equal parameter groups bitwise") {
  auto const scaled = scaled_model(3);
  std::vector<parameter_span> spans(scaled.spans().begin(), scaled.spans().end());
  std::vector<group_arguments> groups;
  for (auto& s : spans) {
    s.group = static_cast<int>(groups.size());
    groups.push_back({0.05F * s.lr_scale, 0.25F * s.decay_scale});
    s.lr_scale = s.decay_scale = 1;
  }
  layout const grouped(300, 3, spans, {.alignment = 1});
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    rig r(comm, options{.weight_decay = 0.25F, .density_ramp_steps = 2});
    options const o{.ramp_steps = 2};
    host_buffer const storage(optimizer::storage_bytes(grouped, o));
    optimizer other(comm, grouped, o, storage.bytes());
    auto weights = r.weights;
    for (int t = 0; t < 5; ++t) {
      r.step(t);
      other.step(r.ctx, weights, r.gradient, {.groups = groups, .gradient_divisor = 2});
    }
    CHECK(same_bits(weights, r.weights));
    CHECK(rejects([&] { return other.last_mask(); }, {"statistics"}));
  });
}

TEST_CASE("the Wire parameter selects the wire format") {
  thread_backend::ranks(2, [](thread_communicator& comm) {
    auto o = options::staleness_aware(0.1);
    compat_rig<thread_backend, sparse_optimizer<adamw, thread_communicator, bfloat16>> typed(comm,
                                                                                             o);
    o.format = wire::bfloat16;
    rig named(comm, o);
    for (int t = 0; t < 3; ++t)
      CHECK(typed.step(t).bytes.parameters == named.step(t).bytes.weights);
    CHECK(same_bits(typed.weights, named.weights));
  });
}

TEST_CASE("a skipped step changes nothing, and a saved run continues bitwise") {
  auto o = options::literal(0.1);
  o.clip_norm = 1;
  o.clip = clip_scope::mean_square;
  o.unmasked = unmasked_moment::decay;
  o.bias_correction = false;
  o.check_agreement = true;
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    rig r(comm, o), resumed(comm, o);
    for (int t = 0; t < 3; ++t) r.step(t);
    auto const m = r.optimizer.moments().m;
    std::vector<float> const before(m.begin(), m.end());
    if (comm.rank() == 1) r.gradient[0] = std::numeric_limits<float>::infinity();
    auto const report = r.optimizer.step<float>(r.ctx, r.weights, r.gradient, {});
    CHECK(report.skipped);
    CHECK(report.milliseconds.guard == report.milliseconds.check);
    CHECK(same_bits(before, m));
    std::stringstream file;
    r.optimizer.save(r.ctx, file);
    resumed.optimizer.load(resumed.ctx, file);
    resumed.weights = r.weights;
    CHECK(resumed.optimizer.steps() == 3);
    CHECK(resumed.optimizer.skipped_steps() == 1);
    for (int t = 3; t < 6; ++t) {
      CHECK(r.step(t).step == t);
      resumed.step(t);
    }
    CHECK(same_bits(r.weights, resumed.weights));
  });
}

TEST_CASE("nan_policy decides whether a NaN is sent") {
  for (auto const nan : {nan_policy::first, nan_policy::last}) {
    thread_backend::ranks(1, [&](thread_communicator& comm) {
      rig r(comm, options{.ramp_steps = 0,
                          .format = wire::float32,
                          .lag = 0,
                          .skip_nonfinite = false,
                          .nan = nan});
      r.gradient[50] = std::numeric_limits<float>::quiet_NaN();
      r.optimizer.step(r.ctx, r.weights, r.gradient, {});
      CHECK(std::isnan(r.weights[50]) == (nan == nan_policy::first));
    });
  }
}

TEST_CASE("ranks that disagree are told on every rank") {
  thread_backend::ranks(3, [](thread_communicator& comm) {
    bool const odd = comm.rank() == 1;
    CHECK(names_peer(1, [&] { expect_agreement({}, comm, {.k = odd ? 5 : 4}); }, {"k is 5"}));
    rig checked(comm, options{.ramp_steps = 0, .check_agreement = true});
    if (odd) checked.weights[0] = 1;
    CHECK(names_peer(1, [&] { checked.step(0); }, {"weights"}));
    rig unchecked(comm, options{.ramp_steps = 0, .bias_correction = odd});
    CHECK(rejects([&] { unchecked.step(0); }, {"bias_correction", "differ"}));
    rig legacy(comm, options{.ramp_steps = 0, .legacy_recipe = odd});
    CHECK(rejects([&] { legacy.step(0); }, {"deprecated options", "differ"}));
  });
}

TEST_CASE("what cannot be honoured is refused") {
  thread_backend::ranks(1, [](thread_communicator& comm) {
    auto const refused = [&](options const& o, std::string_view text) {
      return rejects([&] { rig const r(comm, o); }, {text});
    };
    CHECK(refused({.ramp_steps = 0, .max_norm = 1, .clip_norm = 1}, "only max_norm"));
    CHECK(refused({.ramp_steps = 2, .density_ramp_steps = 3}, "only ramp_steps"));
    CHECK(refused({.density_ramp_steps = -1}, "density_ramp_steps"));
    CHECK(refused({.tau_max = 0.5F}, "tau_max"));
    CHECK(refused({.legacy_recipe = true, .buckets = 2}, "buckets do not work with deprecated"));
    CHECK(refused({.legacy_recipe = true, .delay = 1}, "delay does not work with deprecated"));
    // NOLINTNEXTLINE(clang-analyzer-optin.core.EnumCastOutOfRange): the input under test
    CHECK(refused({.ramp_steps = 0, .statistic = statistic_kind{9}}, "statistic"));
    CHECK(rejects([] { return adam_options(options{.max_norm = 1}); }, {"sparse_optimizer"}));

    auto const o = options::staleness_aware(0.1);
    rig r(comm, o);
    CHECK(rejects([&] { r.optimizer.set_arguments(r.ctx, {0.1F, 8}); }, {"gradient_divisor"}));
    using wide = sparse_optimizer<adamw, thread_communicator, double>;
    CHECK(rejects([&] { return wide::storage_bytes(r.model, o); },
                  {"must be float, bfloat16 or float16"}));
    using published = sparse_optimizer<published_adams, thread_communicator>;
    CHECK(rejects([&] { return published::storage_bytes(r.model, o); }, {"second_moment"}));
    rig decayed(comm, options{.ramp_steps = 0, .weight_decay = 1});
    CHECK(rejects([&] { decayed.optimizer.set_arguments(r.ctx, {.weight_decay = 1}); }, {"both"}));
  });
}

}  // namespace scape::testing::released_api
