// SPDX-License-Identifier: Apache-2.0

//! @file
//! The example paci: pipelines of threads that train.

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <limits>
#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>
#include <span>
#include <stdexcept>
#include <vector>

#include "paci/gpt_stage.hpp"
#include "paci/paci.hpp"
#include "support/example_text.hpp"

namespace {

using namespace paci;

// ceil((N - i) / a) of stage i = stage + 1
std::int64_t drift_bound(int stages, int stage, std::int64_t window) {
  return (stages - stage - 1 + window - 1) / window;
}

training small() {
  return {.shape = {.layers = 2, .width = 16, .heads = 2, .context = 8, .tied = false},
          .batch = 4,
          .steps = 8,
          .lr = 1e-2,
          .clip = 0,
          .forward_ms = 0,
          .backward_ms = 0};
}

// What a stage does besides, in its forward pass.
using fault =
    std::function<void(int stage, int replica, std::int64_t micro_batch, std::span<float>)>;

struct outcome {
  std::vector<support::floats> weights;  // by rank
  std::vector<std::vector<event>> logs;
};

outcome run(
    training const& t, int stages, int replicas, std::int64_t window, bool flush,
    fault const& f = [](auto...) {}) {
  static auto const text = scape::testing::example_text();
  std::deque<scape::thread_group> groups;
  for (int i = 0; i < stages; ++i) groups.emplace_back(replicas);
  auto const ranks = static_cast<std::size_t>(stages * replicas);
  outcome result{std::vector<support::floats>(ranks), std::vector<std::vector<event>>(ranks)};
  thread_links links(stages, replicas, std::chrono::seconds(60));
  scape::run_threads(stages * replicas, [&](scape::thread_communicator& world) {
    int const stage = world.rank() % stages, replica = world.rank() / stages;
    auto group = groups[static_cast<std::size_t>(stage)].communicator(replica);
    struct faulty : gpt_stage<scape::thread_communicator> {
      using gpt_stage::gpt_stage;
      std::function<void(std::int64_t, std::span<float>)> fault;
      double forward(std::int64_t m, std::size_t slot, std::span<float const> in,
                     std::span<float> out) {
        double const loss = gpt_stage::forward(m, slot, in, out);
        fault(m, out);
        return loss;
      }
    };
    faulty model(t, text, stages, stage, window, group);
    model.fault = [&](std::int64_t m, std::span<float> out) { f(stage, replica, m, out); };
    auto const rank = static_cast<std::size_t>(world.rank());
    auto mine = links.of(world.rank());
    result.logs[rank] = run_stage(mine, {stages, stage, window, t.steps * window, flush}, model);
    result.weights[rank] = model.weights();
  });
  return result;
}

// The same training without a pipeline: a loop over the whole model.
support::floats plain_training(training const& t, std::int64_t window) {
  auto const text = scape::testing::example_text();
  scape::self_communicator self;
  gpt_stage<scape::self_communicator> model(t, text, 1, 0, window, self);
  for (std::int64_t m = 0; m < t.steps * window; ++m) {
    model.forward(m, 0, {}, {});
    model.backward(m, 0, {}, {});
    if ((m + 1) % window == 0) CHECK(model.step());
  }
  return model.weights();
}

}  // namespace

TEST_CASE("one stage, and several with a flush, are plain training, bit for bit") {
  for (std::int64_t const window : {1, 2, 4}) {
    auto const expected = plain_training(small(), window);
    CHECK(run(small(), 1, 1, window, false).weights[0] == expected);
    for (int const stages : {2, 4}) {
      support::floats all;
      for (auto const& part : run(small(), stages, 1, window, true).weights) {
        all.insert(all.end(), part.begin(), part.end());
      }
      CHECK(all == expected);
    }
  }
}

TEST_CASE("replicas of an asynchronous pipeline with sparse steps learn, and stay equal") {
  auto t = small();
  t.steps = 80;
  t.density = 0.1;
  auto const result = run(t, 4, 2, 4, false);
  double first = 0, last = 0;
  for (auto const& e : result.logs[3]) {
    if (e.what == action::forward && e.micro_batch < 32) first += e.loss / 32;
    if (e.what == action::forward && e.micro_batch >= 288) last += e.loss / 32;
  }
  CHECK(last < first - 1);
  for (std::size_t stage = 0; stage < 4; ++stage) {
    CHECK(result.weights[stage] == result.weights[stage + 4]);
    for (auto const& e : result.logs[stage]) {
      CHECK(e.drift <= drift_bound(4, static_cast<int>(stage), 4));
    }
  }
}

TEST_CASE("a NaN: its window's step is skipped by all replicas of the stages that see it") {
  auto const result = run(small(), 4, 2, 2, false, [](int stage, int replica, auto m, auto out) {
    if (stage == 1 && replica == 1 && m == 3) out[0] = std::numeric_limits<float>::quiet_NaN();
  });
  for (std::size_t rank = 0; rank < 8; ++rank) {
    auto const skipped = std::ranges::count_if(
        result.logs[rank], [](auto const& e) { return e.what == action::step && !e.applied; });
    CHECK(skipped == 1);
    CHECK(std::ranges::all_of(result.weights[rank], [](float x) { return std::isfinite(x); }));
    CHECK(result.weights[rank] == result.weights[rank % 4]);
  }
}

TEST_CASE("a stage that throws ends the others with its exception") {
  auto const begin = std::chrono::steady_clock::now();
  CHECK_THROWS_WITH_AS(run(small(), 4, 2, 2, false,
                           [](int stage, int replica, auto m, auto) {
                             if (stage == 1 && replica == 1 && m == 3)
                               throw std::runtime_error("x");
                           }),
                       "x", std::runtime_error);
  CHECK(std::chrono::steady_clock::now() - begin < std::chrono::seconds(15));  // not the deadline
}
