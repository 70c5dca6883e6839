// SPDX-License-Identifier: Apache-2.0
// What the boost does at each learning rate, and how it outlives checkpoints and changes of ranks.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <span>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/detail/step/adamw_start.hpp>
#include <scape/optim/recipe.hpp>

#include "cases/boost.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::damping::boosts {
namespace {

using host_trainer = delays::trainer<thread_backend, thread_communicator>;

constexpr std::int64_t width = 64, elements = width * width;
constexpr sparse_optimizer_options recommended = {.buckets = 2, .delay = 1, .damping = 8};
//! The boost times the rate in the first step, for weights of magnitude 1.
constexpr float safe_step = 0.3F / 8;

layout one_matrix(int ranks, std::int64_t columns = width) {
  return end_to_end({{.name = "matrix", .length = elements, .columns = columns}}, ranks);
}

std::span<std::byte> damping_state(auto& r) {
  return detail::internals::part_state(r.opt).damping->state();
}
detail::damped_matrix record_in(std::span<std::byte const> state, std::size_t number) {
  detail::damped_matrix m;
  std::memcpy(static_cast<void*>(&m), &state[sizeof(detail::damping_header) + number * sizeof(m)],
              sizeof(m));
  return m;
}
//! Returns each damped matrix's boost, and then the drift sums.
std::vector<float> boost_state_of(auto& r) {
  auto const& plan = detail::internals::part_state(r.opt).damping->plan();
  std::vector<float> result;
  for (std::size_t i = 0; i < plan.matrices.size(); ++i) {
    if (plan.matrices[i].directions > 0)
      result.push_back(record_in(damping_state(r), i).boost.factor);
  }
  auto const sums = damping_state(r).subspan(plan.header.drift());
  result.resize(result.size() + sums.size() / sizeof(float));
  std::ranges::copy(sums, std::as_writable_bytes(std::span(result)).last(sums.size()).begin());
  return result;
}

//! Trains one matrix of ones.
struct matrix_run {
  host_trainer r;

  explicit matrix_run(thread_communicator& comm, sparse_optimizer_options const& o = recommended,
                      std::int64_t columns = width)
      : r(comm, one_matrix(comm.size(), columns), o) {
    r.set_weights(std::vector(elements, 1.0F));
  }
  //! Returns the boost after `steps` more steps.
  float boost_after(int steps, float lr, decltype(&sharp_gradient) gradient = sharp_gradient) {
    for (; steps > 0; --steps)
      step_with(r, gradient(r.opt.parameters(), r.opt.rank(), r.opt.calls()), {.lr = lr});
    r.deliver();
    return record_in(damping_state(r), 0).boost.factor;
  }
};
bool is_near(float value, float expected) { return std::abs(value / expected - 1) < 0.01F; }

TEST_CASE("the boost begins with the first rate above 0, and keeps a warm-up's step safe") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm);
    CHECK(run.boost_after(2, 0) == 1);
    CHECK(run.boost_after(1, 1e-9F) == detail::boost_state::most);
    CHECK(is_near(run.boost_after(1, safe_step / 40), 40));
    CHECK(is_near(run.boost_after(1, safe_step / 10), 10));
    CHECK(is_near(run.boost_after(1, safe_step / 20), 10));
    CHECK(run.boost_after(1, 2 * safe_step) == 1);
  });
}

TEST_CASE("drift raises the boost only once the warm-up is over") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm);
    for (int t = 0; t < 64; ++t)
      CHECK(run.boost_after(1, safe_step * (2 + static_cast<float>(t) / 64), drifting_gradient) ==
            1);
    CHECK(run.boost_after(33, 2 * safe_step, drifting_gradient) > 2);
  });
}

TEST_CASE("weights that are zero, huge or not finite give no boost") {
  thread_backend::ranks(1, [](auto& comm) {
    for (auto const odd : {0.0F, -1e4F, std::numeric_limits<float>::infinity()}) {
      matrix_run run(comm);
      std::vector weights(elements, 0.0F);
      std::fill_n(weights.begin(), 8, odd);
      run.r.set_weights(weights);
      CHECK(run.boost_after(1, 1e-6F) == 1);
    }
  });
}

TEST_CASE("noise lowers the boost, drift raises it, and a restart takes it back") {
  thread_backend::ranks(2, [](auto& comm) {
    for (auto const beta1 : {0.0F, 0.9F}) {
      auto o = recommended;
      o.beta1 = beta1;
      matrix_run run(comm, o);
      CHECK(is_near(run.boost_after(32, safe_step / 4), 4));
      // The first steps of the momentum look like drift, so the boost rises before it falls.
      CHECK(run.boost_after(272, safe_step / 4) < 1.5F);
      auto const raised = run.boost_after(96, safe_step / 40, drifting_gradient);
      CHECK(raised > 6);
      CHECK(run.boost_after(40, 0, drifting_gradient) == raised);
      CHECK(run.boost_after(1, 4 * safe_step, drifting_gradient) <= 2);
    }
  });
}

//! The sharp direction swings back in every second step, and a flatter one keeps its course.
std::vector<float> flat_drift(layout const& l, int node, std::int64_t t) {
  auto g = sharp_gradient(l, node, t / 2);
  for (std::size_t e = 0; e < g.size(); ++e)
    g[e] = (t % 2 == 0 ? g[e] : -g[e]) + (e % 2 == 0 ? 0.03F : -0.03F);
  return g;
}

TEST_CASE("a flat direction that drifts far does not boost a sharp one that oscillates") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm);
    CHECK(run.boost_after(256, safe_step, flat_drift) < 1.5F);
  });
}

//! Noise, and 64 times as much along the unit vector `direction`.
template <float (*direction)(std::int64_t column)>
std::vector<float> sharp_along(layout const&, int, std::int64_t t) {
  return make_vector(elements, [&](std::int64_t e) {
    return 64 * normal(1, 0, t, e / width) * direction(e % width) + normal(2, 0, t, e);
  });
}
float on_one_column(std::int64_t column) { return column == 5 ? 1 : 0; }
float on_all_columns(std::int64_t /*column*/) { return 0.125F; }

//! Returns the factor by which the first matrix's update is multiplied in its sharpest direction.
float update_factor(host_trainer& r) {
  auto const& damper = *detail::internals::part_state(r.opt).damping;
  return 1 - damper.bases()[at(damper.plan().matrices[0].shape().shrinks() + max_damping)];
}

TEST_CASE("even the largest stored boost moves a direction at half of AdamW's pace") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const highest = [&](decltype(&sharp_gradient) gradient, std::int64_t columns = width) {
      matrix_run run(comm, recommended, columns);
      run.boost_after(48, 1e-3F, gradient);
      auto& damper = *detail::internals::part_state(run.r.opt).damping;
      std::vector state(damper.state().begin(), damper.state().end());
      constexpr auto boost =
          sizeof(detail::damping_header) + offsetof(detail::damped_matrix, boost);
      std::memcpy(&state[boost], &detail::boost_state::most, sizeof(float));
      damper.restore("load", state);
      return update_factor(run.r);
    };
    // Adam's division by one column's scale undoes the damping of that column.
    CHECK(std::abs(highest(sharp_along<on_one_column>) - 0.5F) < 0.03F);
    // A thin matrix, here of 16 columns, gets the whole pace.
    CHECK(std::abs(highest(sharp_along<on_one_column>, 16) - 1) < 0.06F);
    // Here every column has 65 times the noise's energy, and damping keeps 1/32 of the direction.
    auto const pace = 32 * std::sqrt((1 + 3.0F / 64) / 65);
    CHECK(std::abs(highest(sharp_along<on_all_columns>) / pace - 0.5) < 0.03);
  });
}

TEST_CASE("a thin matrix keeps AdamW's pace in the warm-up, however small its weights are") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const factor = [&](std::int64_t columns) {
      matrix_run run(comm, settings_of(recipe_name::recommended).options, columns);
      run.r.set_weights(std::vector(elements, 0.0F));
      run.boost_after(56, 1e-3F, sharp_along<on_one_column>);
      return update_factor(run.r);
    };
    CHECK(factor(16) > 0.9F);
    CHECK(factor(width) < 0.5F);
  });
}

TEST_CASE("noise leaves a thin matrix at its bound") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm, settings_of(recipe_name::recommended).options, 16);
    run.boost_after(400, 1e-3F, sharp_along<on_one_column>);
    CHECK(update_factor(run.r) > 0.5F);
  });
}

TEST_CASE("a start from AdamW's moments is a first step") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm);
    std::vector const moment(elements, 0.01F);
    detail::adamw_moments const moments{moment.data(), moment.data()};
    std::span<float> const weights(run.r.weights);
    detail::start_from_adamw<thread_communicator, float>(
        "test", detail::internals::part_state(run.r.opt), 1000, {&moments, 1}, {&weights, 1});
    CHECK(is_near(run.boost_after(1, safe_step / 10), 10));
  });
}

TEST_CASE("a state of 0.6.0 continues with a boost of 1, and then follows the drift") {
  thread_backend::ranks(1, [](auto& comm) {
    matrix_run run(comm);
    REQUIRE(run.boost_after(3, safe_step / 10) > 9);
    auto& damper = *detail::internals::part_state(run.r.opt).damping;
    auto const state = damper.state().first(damper.plan().header.drift());
    std::vector section(state.begin(), state.end());
    auto const record = section.begin() + sizeof(detail::damping_header);
    section.erase(record + offsetof(detail::damped_matrix, lr_scale),
                  record + sizeof(detail::damped_matrix));
    detail::stored_damping<> loaded({"load", 0, 1}, damper.plan(), 3);
    detail::reshard_run const all{0, 0, 0, 0, elements};
    loaded.add(section, {&all, 1}, 0, true);
    damper.restore("load", loaded.finish());
    CHECK(run.boost_after(32, safe_step / 10, drifting_gradient) == 1);
    CHECK(run.boost_after(1, safe_step / 10, drifting_gradient) == 2);
  });
}

TEST_CASE("boosts and drift sums outlive a change of ranks, and boosts a division into nodes") {
  temporary_folder const folder;
  regroups::witness states;
  auto const loaded = [&](auto& r) {
    return checkpoint_directory(folder.path).load(r.opt.context(), r.opt, r.weights).has_value();
  };
  thread_backend::ranks(2, [&](auto& comm) {
    host_trainer r(comm, boost_layout(2), recommended);
    drift_until(r, after_two_windows);
    checkpoint_directory(folder.path).save(r.opt.context(), r.opt, r.weights);
    states.sees(0, boost_state_of(r));
    r.deliver();
    states.sees(1, boost_state_of(r));

    host_trainer next(comm, boost_layout(2), {.buckets = 5, .delay = 1, .damping = 8});
    regroups::move_to(comm, next, r);
    states.sees(1, boost_state_of(next));
  });
  thread_backend::ranks(3, [&](auto& comm) {
    host_trainer r(comm, boost_layout(3), recommended);
    REQUIRE(loaded(r));
    states.sees(0, boost_state_of(r));
    r.deliver();
    states.sees(1, boost_state_of(r));
  });
  auto const plain = states[0][3];
  CHECK(plain > 1);
  thread_backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    delays::trainer<thread_backend, decltype(nodes)> r(nodes, boost_layout(4), recommended);
    REQUIRE(loaded(r));
    CHECK(std::ranges::count(boost_state_of(r), plain) >= 1);  // Each part has rows of it.
  });
}

TEST_CASE("a crafted boost is refused") {
  detail::damping_plan const plan({{0, 8, 8, 2}}, 1);
  detail::reshard_run const all{0, 0, 0, 0, 64};
  auto const load = [&](detail::boost_state const& boost, std::size_t missing_bytes = 0) {
    auto section = plan.first_state();
    std::memcpy(&section[sizeof(detail::damping_header) + offsetof(detail::damped_matrix, boost)],
                &boost, sizeof(boost));
    section.resize(section.size() - missing_bytes);
    detail::stored_damping<>({"load", 0, 1}, plan, 0).add(section, {&all, 1}, 0, true);
  };
  CHECK_NOTHROW(load({2, 1, 16}));
  CHECK_THROWS_AS(load({2, 1, 16}, sizeof(float)), checkpoint_error);
  constexpr auto nan = std::numeric_limits<float>::quiet_NaN();
  for (auto const& boost : std::vector<detail::boost_state>{{0.5F, 1, 0},
                                                            {2e3F, 1, 0},
                                                            {nan, 1, 0},
                                                            {2, -1, 0},
                                                            {2, nan, 0},
                                                            {2, 1, 17},
                                                            {2, 1, 0, {-1}},
                                                            {2, 1, 0, {257}}})
    CHECK_THROWS_AS(load(boost), checkpoint_error);
}

//! Returns the squared error that is left of a linear map, as a fraction of the first one. One
//! direction of the inputs has 100 times the variance of the others.
double regression_error(thread_communicator& comm, float lr, sparse_optimizer_options const& o) {
  constexpr int steps = 300;
  host_trainer r(comm, one_matrix(comm.size()), o);
  auto const target = make_vector(
      elements, [&](auto e) { return r.weights[at(e)] + 0.02F * normal(1, 0, 0, e) + 0.02F; });
  auto const error_at = [&](std::int64_t e) { return r.weights[at(e)] - target[at(e)]; };
  auto const gradient = [&] {
    std::vector<float> means(width);
    for (std::int64_t e = 0; e < elements; ++e) means[at(e / width)] += error_at(e) / width;
    return make_vector(elements, [&](auto e) { return error_at(e) + 99 * means[at(e / width)]; });
  };
  auto const loss = [&] {
    double sum = 0;
    for (std::int64_t e = 0; auto const g : gradient()) sum += double{g * error_at(e++)};
    return sum;
  };
  auto const first = loss();
  for (int t = 0; t < steps; ++t)
    step_with(r, gradient(), {.lr = lr * static_cast<float>(steps - t) / steps});
  r.deliver();
  return loss() / first;
}

// The bound halves the pace, and the second moment still holds the first, undamped gradients.
TEST_CASE("the recipe learns a sharp direction as dense AdamW does at a fifth of the rate") {
  thread_backend::ranks(1, [](auto& comm) {
    for (auto const lr : {3e-3F, 6e-4F, 1e-4F}) {
      CAPTURE(lr);
      auto const dense = regression_error(comm, lr / 5, {.density = 1, .format = wire::float32});
      auto const ours = regression_error(comm, lr, settings_of(recipe_name::recommended).options);
      CHECK(ours < dense + 0.01);
    }
  });
}

}  // namespace
}  // namespace scape::testing::damping::boosts
