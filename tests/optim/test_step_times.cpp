// SPDX-License-Identifier: Apache-2.0
// The times in a step's report, and the lines that tell of a long wait. The clock's arithmetic runs
// on given moments. Real steps are checked only against bounds that no load can break.
#include <doctest/doctest.h>

#include <array>
#include <bit>
#include <chrono>
#include <cstdint>
#include <thread>
#include <utility>

#include <scape/detail/comm/long_wait.hpp>
#include <scape/gather.hpp>

#include "cases/step_times.hpp"
#include "support/thread_backend.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::step_times {
namespace {

using detail::step_clock;

//! The clocks of two ranks, which differ by an hour. Moments are in milliseconds.
struct two_clocks {
  std::array<step_clock, 2> clocks;
  detail::link_times agreed;

  static std::int64_t moment(std::size_t rank, std::int64_t milliseconds) {
    return (1 + milliseconds + (rank == 0 ? 0 : 3'600'000)) * 1'000'000;
  }
  void arrive(std::array<std::int64_t, 2> when) {
    for (std::size_t r = 0; r < 2; ++r) clocks[r].arrive(moment(r, when[r]));
  }
  void communicate_until(std::int64_t end) {
    std::array<double, 2> messages = {};
    for (std::size_t r = 0; r < 2; ++r) {
      clocks[r].begin(clocks[r].arrived);
      messages[r] = std::bit_cast<double>(clocks[r].own);
    }
    agreed = detail::link_times::of(messages.data(), 2, 1);
    for (std::size_t r = 0; r < 2; ++r) {
      clocks[r].compare(messages.data(), 2, 1);
      clocks[r].ended = moment(r, end);
    }
  }
  void show() {
    for (auto& each : clocks) each.show(each);
  }
  void undelayed(std::array<std::int64_t, 2> arrivals, std::int64_t end) {
    arrive(arrivals);
    communicate_until(end);
    show();
  }
  //! Shows the step before, and leaves this one in flight.
  void delayed(std::array<std::int64_t, 2> arrivals, std::int64_t end) {
    arrive(arrivals);
    show();
    communicate_until(end);
  }
  //! The wait, the transfer, the late rank and its lateness.
  [[nodiscard]] std::array<float, 4> shown(std::size_t rank) const {
    auto const& t = clocks[rank].shown;
    return {t.wait, t.transfer, static_cast<float>(t.late_rank), t.late};
  }
};
using figures = std::array<float, 4>;

TEST_CASE("without the delay, a step waits for the last rank and for the transfer") {
  two_clocks job;
  job.undelayed({0, 0}, 64);
  CHECK(job.shown(0) == figures{64, 64, -1, 0});
  job.undelayed({320, 1120}, 1184);
  CHECK(job.shown(0) == figures{864, 64, 1, 800});
  CHECK(job.shown(1) == figures{64, 64, 1, 800});
  job.undelayed({1440, 1440}, 76'440);  // The link is cut.
  CHECK(job.shown(0) == figures{75'000, 75'000, -1, 0});
  CHECK(job.clocks[0].shown.total_wait == 64 + 864 + 75'000);
  CHECK(job.agreed.transfer == 64);
  CHECK(job.agreed.compute == 256);
}

TEST_CASE("with the delay, a step waits for what outlasts the next one's compute") {
  two_clocks job;
  job.undelayed({0, 0}, 64);
  job.arrive({320, 320});
  job.communicate_until(384);
  job.delayed({576, 1376}, 1440);  // Rank 1 sleeps.
  CHECK(job.shown(0) == figures{0, 64, -1, 0});
  job.delayed({832, 1632}, 2232);  // The link slows down.
  CHECK(job.shown(0) == figures{608, 64, 1, 800});
  CHECK(job.shown(1) == figures{0, 64, 1, 800});
  job.delayed({1696, 1888}, 2832);
  job.delayed({2488, 2488}, 3432);
  for (std::size_t r = 0; r < 2; ++r) CHECK(job.shown(r) == figures{344, 600, -1, 0});
  CHECK(job.agreed.transfer == 600);
  CHECK(job.agreed.compute == 256);
}

TEST_CASE(
    "a job is bound by its link after a minute of waits, but not for a stall or a slow rank") {
  auto const first_bound = [](std::int64_t lateness, std::int64_t transfer, std::int64_t stall) {
    two_clocks job;
    for (std::int64_t t = 0, now = 0; t < 200; ++t) {
      auto const end = now + 256 + lateness + (t == 50 ? stall : transfer);
      job.undelayed({now + 256, now + 256 + lateness}, end);
      now = end;
      if (job.clocks[0].shown.is_link_bound) return t;
    }
    return std::int64_t{-1};
  };
  CHECK(first_bound(0, 1280, 1280) == 59);
  CHECK(first_bound(0, 64, 300'000) == -1);
  CHECK(first_bound(5000, 64, 64) == -1);
}

TEST_CASE("a wait in the backward pass or in a binding's own collective counts too") {
  two_clocks job;
  job.undelayed({0, 0}, 64);
  for (auto& each : job.clocks) each.held = 500'000'000;
  job.undelayed({820, 820}, 884);
  CHECK(job.shown(0) == figures{564, 564, -1, 0});

  for (auto& each : job.clocks) each.held = 0;
  job.arrive({1000, 1000});
  job.communicate_until(1064);
  job.clocks[0].met = two_clocks::moment(0, 2000);
  job.delayed({1200, 2000}, 2064);
  CHECK(job.shown(0)[0] == 800);
}

TEST_CASE("a report names the rank that slept") {
  thread_backend::ranks(3, [](auto& comm) { check_sleeping_rank<thread_backend>(comm); });
}

TEST_CASE("a long wait names the missing rank while it lasts, and tells of its end") {
  warning_log const log;
  constexpr auto during = "s for rank 2; a rank is late", after = "wait for rank 2 has ended";
  auto const usual = std::exchange(detail::long_wait_time, std::chrono::milliseconds(20));
  thread_group group(3);
  auto first = group.communicator(0), second = group.communicator(1), last = group.communicator(2);
  std::array<std::array<std::byte, 3>, 3> blocks = {};
  std::array<std::int64_t, 3> const counts = {1, 1, 1};
  auto const start = [&](thread_communicator& comm) {
    auto const all = std::span(blocks[at(comm.rank())]);
    return comm.all_gather({}, all.subspan(at(comm.rank()), 1), all, counts);
  };
  auto const early = start(second);
  std::thread waiting([&] { start(first).wait({}); });
  while (warning_log::count(during) == 0) std::this_thread::yield();
  CHECK(warning_log::count(after) == 0);
  start(last).wait({});
  waiting.join();
  early.wait({});
  CHECK(warning_log::count(during) == 1);
  CHECK(warning_log::count(after) == 1);
  detail::long_wait_time = usual;
}

}  // namespace
}  // namespace scape::testing::step_times
