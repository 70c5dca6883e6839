// SPDX-License-Identifier: Apache-2.0
// Which steps wait after a jump of the learning rate, also on other ranks than saw the jump.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <numbers>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/backends.hpp"
#include "support/damping_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::jumps {
namespace {

using damping::matrix_layout;
using damping::steps_at;
template <class Ranks>
using trainer = delays::trainer<thread_backend, Ranks>;
using ranges = std::vector<std::pair<int, int>>;

constexpr sparse_optimizer_options recipe = {.buckets = 2, .delay = 1, .damping = 2};
constexpr float low = 1e-4F, high = 3e-3F;

//! Returns the half-open ranges of the steps in [first, end) for which waits(step) is true.
ranges ranges_of(int first, int end, auto const& waits) {
  ranges found;
  for (int t = first; t < end; ++t) {
    if (!waits(t)) continue;
    if (found.empty() || found.back().second != t) found.emplace_back(t, t);
    ++found.back().second;
  }
  return found;
}
ranges pauses_of(auto const& rate) {
  detail::rate_history history;
  return ranges_of(0, 2000, [&](int t) { return history.follow(static_cast<float>(rate(t))); });
}
//! Trains until step `end`, and returns the steps whose call has applied their own update.
ranges pauses_until(auto& r, int end, float rate) {
  return ranges_of(static_cast<int>(r.opt.calls()), end, [&](int t) {
    steps_at(r, 1, rate);
    return r.opt.report().step == t;
  });
}

TEST_CASE("64 steps wait after a rate has jumped far above its past") {
  for (double const factor : {5, 10, 100, 1'000'000})
    CHECK(pauses_of([&](int t) { return t < 150 ? 1 : factor; }) == ranges{{150, 214}});
  CHECK(pauses_of([](int t) { return t < 32 ? 1 : 30; }) == ranges{{32, 96}});
  CHECK(pauses_of([](int t) { return t < 150 ? 0 : 1; }) == ranges{{150, 214}});
  CHECK(pauses_of([](int t) { return t < 100 ? 1 : t < 150 ? 10 : 100; }) == ranges{{100, 214}});
  CHECK(pauses_of([](int t) {
          return t < 100 ? 1 : t < 300 ? 10 : 100;
        }) == ranges{{100, 164}, {300, 364}});
  // The rate rises tenfold within 20 steps. In the eighth, 4.6 exceeds 4 times 1.02^7.
  CHECK(pauses_of([](int t) { return std::clamp(1 + 0.45 * (t - 149), 1.0, 10.0); }) ==
        ranges{{157, 221}});
}

TEST_CASE("warm-ups, cycles, restarts and small rises keep the delay") {
  auto const wave = [](double turns) { return (1 + std::cos(std::numbers::pi * turns)) / 2; };
  for (int const steps : {10, 64, 300, 2000}) {
    CAPTURE(steps);
    auto const part = [&](int t) { return std::min(1.0, static_cast<double>(t) / steps); };
    CHECK(pauses_of(part).empty());
    CHECK(pauses_of([&](int t) { return part(t) * part(t); }).empty());
    CHECK(pauses_of([&](int t) { return 1 - wave(static_cast<double>(t) / steps); }).empty());
    CHECK(pauses_of([&](int t) { return wave(part(t % steps)); }).empty());
    CHECK(pauses_of([&](int t) { return t / steps % 2 == 0 ? 1 : 0; }).empty());
    CHECK(pauses_of([&](int t) { return t < steps ? 1 : 4; }).empty());
  }
  CHECK(pauses_of([](int t) { return t < 31 ? 1 : 30; }).empty());
}

TEST_CASE("a jump in one group pauses the delay of a damped run, but not of an undamped one") {
  auto const l = damping::end_to_end(
      {{.length = 64, .columns = 8}, {.length = 64, .group = 1, .columns = 8}}, 1);
  for (int const directions : {0, 2}) {
    thread_backend::ranks(1, [&]<class C>(C& comm) {
      trainer<C> r(comm, l, {.ramp_steps = 0, .delay = 1, .damping = directions});
      auto const found = ranges_of(0, 110, [&](int t) {
        std::array const groups = {group_arguments{high}, group_arguments{t < 40 ? low : high}};
        // Only the rates that a step uses count.
        r.opt.set_arguments({.lr = 1});
        damping::step_with(r, damping::sharp_gradient(l, 0, t), {.groups = groups});
        return r.opt.report().step == t;
      });
      CHECK(found == (directions > 0 ? ranges{{40, 104}} : ranges{}));
    });
  }
}

TEST_CASE("a jump and its pause are followed across checkpoints on other ranks") {
  temporary_folder const folder;
  auto const go_on = [&]<class Ranks>(Ranks& ranks, int end, float rate) {
    trainer<Ranks> r(ranks, matrix_layout(ranks.size()), recipe);
    checkpoint_directory files(folder.path);
    static_cast<void>(files.load(r.opt.context(), r.opt, r.weights));
    auto found = pauses_until(r, end, rate);
    files.save(r.opt.context(), r.opt, r.weights);
    return found;
  };
  thread_backend::ranks(2, [&](auto& comm) { CHECK(go_on(comm, 34, low).empty()); });
  thread_backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    CHECK(go_on(nodes, 40, high) == ranges{{34, 40}});
  });
  thread_backend::ranks(3, [&](auto& comm) { CHECK(go_on(comm, 100, high) == ranges{{40, 98}}); });
}

TEST_CASE("a state without a history begins one, as a run does") {
  thread_backend::ranks(1, []<class C>(C& comm) {
    trainer<C> r(comm, matrix_layout(1), recipe);
    steps_at(r, 33, low);
    r.opt.synchronize();
    detail::internals::part_state(r.opt).jumps.restore({});
    auto const saved = r.saved();
    CHECK(saved.find(detail::history_section) == saved.npos);
    steps_at(r, 33, low);
    r.load(saved, r.read());
    CHECK(pauses_until(r, 70, high).empty());
    CHECK(pauses_until(r, 72, 10 * high) == ranges{{70, 72}});
  });
}

TEST_CASE("after a regroup, newcomers and all ranks of a node end the pause in the same step") {
  thread_backend::ranks(4, []<class C>(C& job) {
    auto nodes = split(job, 2);
    auto const l = matrix_layout(4);
    trainer<decltype(nodes)> last(nodes, l, recipe), next(nodes, l, recipe);
    steps_at(last, 32, low);
    steps_at(last, 2, high);
    last.opt.synchronize();
    // A failure can leave some ranks with the history of one more step.
    auto& state = detail::internals::part_state(last.opt);
    if (job.rank() == 1) CHECK(state.follow_jumps(34));
    next.set_weights(last.read());
    regroup(next.opt.context(), job, &next.opt, job.rank() < 2 ? &last.opt : nullptr, next.weights);
    CHECK(pauses_until(next, 98, high) == ranges{{34, 96}});
  });
}

TEST_CASE("the files of a failed step give all ranks of a node one history") {
  temporary_folder const folder;
  auto const on_nodes = [&](auto const& f) {
    thread_backend::ranks(4, [&](auto& job) {
      auto nodes = split(job, 2);
      trainer<decltype(nodes)> r(nodes, matrix_layout(4), recipe);
      f(r, checkpoint_directory(folder.path));
    });
  };
  on_nodes([](auto& r, checkpoint_directory files) {
    steps_at(r, 32, low);
    steps_at(r, 2, high);
    r.opt.synchronize();
    auto& state = detail::internals::part_state(r.opt);
    if (r.opt.rank() % 2 == 1) CHECK(state.follow_jumps(34));
    state.order.fail();
    files.save(r.opt.context(), r.opt, r.weights);
  });
  on_nodes([](auto& r, checkpoint_directory files) {
    REQUIRE(files.load(r.opt.context(), r.opt, r.weights));
    CHECK(pauses_until(r, 98, high) == ranges{{34, 96}});
  });
}

}  // namespace
}  // namespace scape::testing::jumps
