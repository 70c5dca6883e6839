// SPDX-License-Identifier: Apache-2.0
// The density that follows the link: the controller on simulated times, and the optimizer with it.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <limits>
#include <random>
#include <span>
#include <vector>

#include "cases/adaptive.hpp"
#include "support/allocation_counter.hpp"
#include "support/raises.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::adaptive {
namespace {

using detail::density_controller;
using detail::link_sample;

constexpr detail::density_range range = {0.03125, 0.5};

//! A step's milliseconds: `fixed` for round trips and passes, and `dense` for the bytes at
//! density 1.
struct link {
  double fixed = 0, dense = 0, compute = 400;
  [[nodiscard]] link_sample at(double density) const {
    return {density, fixed + density * dense, compute};
  }
};
constexpr link fast = {60, 300}, slow = {150, 3000};

//! Returns each step's sample, from a controller that learns of it as late as an optimizer's does.
template <class F>
std::vector<link_sample> run(int count, F const& sample_of, bool has_delay = true) {
  density_controller controller(range, has_delay);
  std::vector<link_sample> samples;
  for (int t = 0; t < count; ++t) {
    if (t >= detail::link_lag + 2) controller.add(samples[at(t - detail::link_lag - 2)]);
    samples.push_back(sample_of(t, controller.density()));
  }
  return samples;
}
int changes(std::span<link_sample const> samples) {
  int count = 0;
  for (std::size_t t = 1; t < samples.size(); ++t)
    count += samples[t].density != samples[t - 1].density ? 1 : 0;
  return count;
}

TEST_CASE(
    "within 20 steps of a link's change a step waits for at most 5 %, and then uses the link") {
  for (double const fixed : {0, 60, 150, 250}) {
    for (double const dense : {700, 1000, 2000, 3000, 4000}) {
      CAPTURE(fixed);
      CAPTURE(dense);
      link const slower = {fixed, dense};
      auto const samples = run(
          200, [&](int t, double d) { return (t / 50 == 1 || t / 50 == 2 ? slower : fast).at(d); });
      CHECK(samples[49].density == range.most);
      for (auto const& each : std::span(samples).subspan(70))
        CHECK(each.transfer <= 1.05 * each.compute);
      CHECK(samples[149].transfer >= 0.75 * samples[149].compute);
      CHECK(changes(std::span(samples).subspan(90, 60)) == 0);
      CHECK(samples[170].density == range.most);
    }
  }
}

TEST_CASE("the density does not follow noise") {
  std::mt19937 random(1);  // NOLINT(*-msc51-cpp, *-msc32-c, *-random-generator-seed)
  auto const samples = run(1000, [&](int, double density) {
    auto sample = slow.at(density);
    sample.transfer *= 0.9 + 0.2 * static_cast<double>(random()) / std::mt19937::max();
    return sample;
  });
  CHECK(changes(std::span(samples).subspan(50)) <= 2);
}

TEST_CASE("a stall, an evaluation and times that are unknown change nothing") {
  constexpr auto nan = std::numeric_limits<double>::quiet_NaN();
  auto const samples = run(200, [](int t, double density) {
    auto sample = slow.at(density);
    if (t == 60 || t == 61) sample.transfer = 75'000;
    if (t % 10 == 5 && t > 70) sample.compute = 30'000;
    if (t >= 100 && t < 110) sample.transfer = t < 105 ? 0 : nan;
    return sample;
  });
  CHECK(changes(std::span(samples).subspan(50)) == 0);
}

TEST_CASE("a slow rank leaves more time for the link") {
  auto const samples = run(100, [](int t, double density) {
    return link{slow.fixed, slow.dense, t < 50 ? 400.0 : 1200.0}.at(density);
  });
  CHECK(samples[99].density > 3 * samples[49].density);
}

TEST_CASE("the density keeps its bounds, and without the delay takes less of the link") {
  auto const last = [](link const& l, bool has_delay) {
    return run(
               100, [&](int, double d) { return l.at(d); }, has_delay)
        .back();
  };
  CHECK(last({1000, 1000}, true).density == range.least);
  CHECK(last({1, 1}, true).density == range.most);
  CHECK(last({10, 1000}, false).transfer <= 100);
  CHECK(last({10, 1000}, false).transfer >= 75);
}

TEST_CASE("a mask's fraction shows the density that selected it") {
  detail::density_range const odd = {0.03, 0.45};
  for (int i = 0; i < 500; ++i) {
    auto const density = odd.below(0.001 * i);
    for (double const error : {0.995, 1.0, 1.005}) CHECK(odd.nearest(error * density) == density);
  }
}

TEST_CASE("the reported densities repeat a run bitwise, over a skipped step and a restart") {
  thread_backend::ranks(3, [](auto& comm) {
    auto const l = buckets::model_layout(3);
    for (int const count : {0, 3}) check_replay<thread_backend>(comm, l, options_with(count));
    auto undelayed = options_with(0, /*delay=*/0);
    undelayed.max_norm = 0;
    check_replay<thread_backend>(comm, l, undelayed);
  });
}

TEST_CASE("all ranks choose one density from real times, before and after a regroup") {
  for (int const count : {0, 3}) {
    regroups::witness all;
    thread_backend::ranks(3,
                          [&](auto& comm) { check_real_times<thread_backend>(comm, count, all); });
  }
}

TEST_CASE("the ranks of a node choose one density") {
  regroups::witness all;
  thread_backend::ranks(4, [&](auto& comm) {
    auto ranks = make_hierarchy(comm, 2);
    delays::trainer<thread_backend, decltype(ranks)> r(ranks, buckets::model_layout(4),
                                                       options_with(3));
    std::vector<float> times;
    detail::internals::part_state(r.opt).link->simulate = [&](std::int64_t, link_sample& sample) {
      times.push_back(static_cast<float>(sample.transfer / (sample.transfer + sample.compute + 1)));
    };
    std::vector<double> densities;
    train(r, steps, densities);
    r.deliver();
    CHECK(times.back() > 0);
    all.sees(0, times);
    all.sees(1, std::vector<float>(densities.begin(), densities.end()));
  });
}

TEST_CASE("a change of the density allocates nothing and waits for nothing") {
  for (int const count : {0, 3}) {
    thread_backend::ranks(1, [&](auto& comm) {
      std::vector<double> densities(steps, range.least);
      for (std::size_t t = 10; t < densities.size(); t += 2) densities[t] = range.most;
      auto o = options_with(count);
      o.densities = densities;
      delays::trainer<thread_backend, thread_communicator> r(comm, buckets::model_layout(1), o);
      while (r.opt.calls() < 8) r.step();
      auto const& s = detail::internals::of(r.opt);
      while (r.opt.calls() < steps) {
        auto const before = allocation_count.load();
        r.opt.step(r.weights, r.gradient);
        r.opt.wait_for_masks();
        CHECK(allocation_count.load() == before);
        CHECK(s.delay->has_copies);
      }
    });
  }
}

TEST_CASE("options that cannot follow a link are refused") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const refuses = [&](char const* text, auto const& change) {
      auto o = options_with(0, /*delay=*/0);
      change(o);
      CHECK(rejects(
          [&] { static_cast<void>(make_optimizer<adamw>(comm, buckets::model_layout(1), o)); },
          {text}));
    };
    std::vector const densities = {0.1, 0.6};
    refuses("expected 0 to density", [](auto& o) { o.least_density = 0.6; });
    refuses("a density below 1", [](auto& o) { o.density = 1; });
    refuses("needs damping", [](auto& o) { o.damping = 0; });
    refuses("a lag of 1", [](auto& o) { o.lag = 2; });
    refuses("an entry of densities", [&](auto& o) { o.densities = densities; });
    refuses("needs least_density", [&](auto& o) {
      o.densities = densities;
      o.least_density = 0;
    });
  });
}

}  // namespace
}  // namespace scape::testing::adaptive
