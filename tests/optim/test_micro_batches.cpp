// SPDX-License-Identifier: Apache-2.0
// The division of a batch by measured speeds.
#include "cases/micro_batches.hpp"

#include <algorithm>
#include <barrier>
#include <chrono>
#include <random>
#include <thread>

#include <scape/detail/optimizer/division.hpp>

#include "support/allocation_counter.hpp"
#include "support/raises.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::micro_batches {
namespace {

using damping::own_micro_batches;
using trainer = delays::trainer<thread_backend, thread_communicator>;
using indices = std::vector<std::int64_t>;

constexpr sparse_optimizer_options recommended{
    .ramp_steps = 2, .max_norm = 30, .buckets = 2, .delay = 1, .damping = 2};

TEST_CASE("no division ends sooner") {
  std::minstd_rand random(1);  // NOLINT(bugprone-random-generator-seed): reproducible
  detail::batch_divider divider;
  for (int round = 0; round < 200; ++round) {
    auto const total = static_cast<int>(1 + random() % 9);
    auto const speeds = make_vector(3, [&](auto) { return 0.1 + double(random() % 300) / 100; });
    auto const end_of = [&](auto a, auto b, auto c) {
      return std::max({double(a) / speeds[0], double(b) / speeds[1], double(c) / speeds[2]});
    };
    auto const counts = divider.by_speeds(total, speeds);
    REQUIRE(counts[0] + counts[1] + counts[2] == total);
    for (int a = 0; a <= total; ++a) {
      for (int b = 0; a + b <= total; ++b)
        CHECK(end_of(counts[0], counts[1], counts[2]) <= end_of(a, b, total - a - b));
    }
  }
}

TEST_CASE("a rank that is too slow is probed ever less often, and an unmeasured one is typical") {
  detail::batch_divider divider;
  std::vector<int> probes;
  for (int step = 1; step <= 800; ++step, divider.count_step()) {
    if (divider.by_times(4, std::vector{1.0, 20.0})[1] > 0) probes.push_back(step);
  }
  // A probe takes 16 more seconds, which is 2 % of 200 steps.
  CHECK(probes == std::vector{4, 8, 16, 32, 64, 128, 400, 600, 800});
  auto const nan = std::numeric_limits<double>::quiet_NaN();
  CHECK(std::ranges::equal(detail::batch_divider().by_times(13, std::vector{1.0, 0.0, 3.0, nan}),
                           indices{6, 3, 2, 2}));
}

TEST_CASE("the typical time ignores the first step and one slow one") {
  detail::typical_time typical;
  for (auto const& [added, expected] :
       {std::pair{9, 0}, {2, 2}, {2, 2}, {50, 2}, {2, 2}, {5, 5}, {5, 5}}) {
    typical.add(added);
    CHECK(typical.seconds() == expected);
  }
}

TEST_CASE("a rank that sleeps in its micro-batches gets fewer, and steps allocate nothing") {
  std::barrier quiet(2);
  run_threads(2, [&](thread_communicator& comm) {
    trainer r(comm, damping::matrix_layout(2), recommended);
    std::vector<float> const gradient(r.weights.size(), 1);
    auto const step = [&] {
      int count = 0;
      while (auto const part = r.opt.next_micro_batch(8)) {
        if (comm.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(30));
        r.opt.add_gradient(0, std::span(gradient).first(1400), part->last);
        ++count;
      }
      r.opt.finish_step(r.weights);
      return count;
    };
    for (int t = 0; t < 9; ++t) step();
    quiet.arrive_and_wait();
    auto const before = allocation_count.load();
    auto const count = step();
    auto const after = allocation_count.load();
    quiet.arrive_and_wait();
    CHECK(after == before);
    CHECK((comm.rank() == 0 ? count > 4 : count < 4));
  });
}

TEST_CASE("a node that waits for a slower one in an undelayed step does not count as slow") {
  run_threads(4, [](thread_communicator& job) {
    auto nodes = make_hierarchy(job, 2);
    auto const l = damping::matrix_layout(4);
    auto warming_up = recommended;
    warming_up.ramp_steps = 64;
    delays::trainer<thread_backend, decltype(nodes)> r(nodes, l, warming_up);
    int count = 0;
    for (int t = 0; t < 8; ++t) {
      for (count = 0; auto const part = r.opt.next_micro_batch(8); ++count) {
        if (nodes.node() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(30));
        for (auto i = std::ssize(l.spans()); i-- > 0;)
          r.opt.add_gradient(i, std::span<float>(), part->last);
      }
      r.opt.finish_step(r.weights);
    }
    CHECK((nodes.node() == 0 ? count > 2 : count < 2));
  });
}

TEST_CASE("ranks whose shares differ are told so") {
  auto const train = [](thread_communicator& comm) {
    auto const l = damping::matrix_layout(2);
    trainer r(comm, l, {.buckets = 2, .delay = 1, .damping = 2});
    std::vector<double> const shares = {comm.rank() == 0 ? 9.0 : 1.0, 1};
    auto const steps = [&] {
      for (int t = 0; t < 4; ++t)
        damping::step_with_shares(r, damping::sharp_gradient(l, 0, t), shares);
      r.deliver();
    };
    CHECK(names_peer(1 - comm.rank(), steps, {"the shares of this rank and of rank", "differ"}));
  };
  run_threads(2, train);
}

TEST_CASE("ranks that divide different totals are told so") {
  run_threads(2, [](thread_communicator& comm) {
    trainer r(comm, damping::matrix_layout(2), recommended);
    auto const steps = [&] {
      for (int t = 0; t < 4; ++t) {
        own_micro_batches(r.opt, comm.rank() == 0 ? 8 : 12);
        r.enqueue();
      }
    };
    CHECK(rejects(steps, {"in step 0, one rank divided 8 micro-batches and another 12"}));
    r.deliver();
  });
}

TEST_CASE("shares replace the speeds, and a load or a second loop starts the step anew") {
  run_threads(2, [](thread_communicator& comm) {
    trainer r(comm, damping::matrix_layout(2), recommended);
    auto const saved = r.saved();
    std::vector const shares{1.0, 3.0};
    r.opt.set_arguments({.shares = shares});
    auto const expected = comm.rank() == 0 ? indices{0} : indices{1, 2, 3};
    CHECK(own_micro_batches(r.opt, 4) == expected);
    CHECK(r.opt.next_micro_batch(4).has_value());
    r.load(saved, r.read());
    CHECK(own_micro_batches(r.opt, 4) == expected);
    CHECK(rejects([&] { r.opt.set_arguments({}); }, {"before its first next_micro_batch()"}));
  });
}

TEST_CASE("misuse of the loop is refused, and a loop that is left early warns") {
  warning_log const log;
  run_threads(2, [](thread_communicator& job) {
    auto nodes = make_hierarchy(job, 2);
    delays::trainer<thread_backend, decltype(nodes)> r(nodes, damping::matrix_layout(2),
                                                       recommended);
    auto const next = [&](std::int64_t total) {
      return [&, total] { static_cast<void>(r.opt.next_micro_batch(total)); };
    };
    CHECK(rejects(next(0), {"is 0, expected at least 1"}));
    CHECK(rejects(next(3), {"is 3, expected a multiple of 2"}));
    next(4)();
    CHECK(rejects(next(6), {"is 6, expected 4"}));
    r.enqueue();
    r.opt.add_gradient(0, std::span<float>(), /*last=*/false);
    CHECK(rejects(next(4), {"this step already has gradients"}));
    r.opt.finish_step(r.weights);
  });
  CHECK(log.count("the step came before the last of next_micro_batch()") == 2);
}

}  // namespace
}  // namespace scape::testing::micro_batches
