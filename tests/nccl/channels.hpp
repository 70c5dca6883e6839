// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The channels of many ranks.

#include <doctest/doctest.h>

#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <numeric>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/hierarchy/nccl.hpp>

#include "nccl/nccl_probe.hpp"
#include "nccl/rank_processes.hpp"
#include "nccl/rank_threads.hpp"
#include "support/warning_log.hpp"

namespace scape::testing {

TEST_CASE("channels follow the machines and the latency, within the user's limits") {
  constexpr int unset = NCCL_CONFIG_UNDEF_INT;
  nccl_probe probe;
  probe.version = NCCL_VERSION(2, 30, 7);
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  auto const bounds = [&](int ranks, int per_machine, int round_trip_us = 100'000,
                          bool is_delayed = false) {
    std::vector<std::uint64_t> machines(at(ranks));
    for (int r = 0; r < ranks; ++r) machines[at(r)] = at(r / per_machine);
    detail::rank_survey const found{machines, std::chrono::microseconds(round_trip_us)};
    auto const chosen = detail::with_channels(config, detail::needed_channels(found, is_delayed));
    return std::pair(chosen.minCTAs, chosen.maxCTAs);
  };
  CHECK(bounds(8, 1) == std::pair(unset, unset));
  CHECK(bounds(72, 72) == std::pair(unset, unset));
  CHECK(bounds(9, 1) == std::pair(9, 64));
  CHECK(bounds(64, 8) == std::pair(5, 64));
  CHECK(bounds(63, 8) == std::pair(33, 64));
  CHECK(bounds(1000, 1) == std::pair(33, 64));
  CHECK(bounds(16, 1, 4999) == std::pair(unset, unset));
  CHECK(bounds(16, 1, 5000) == std::pair(9, 64));
  CHECK(bounds(64, 1, 700) == std::pair(unset, unset));
  CHECK(bounds(64, 1, 720) == std::pair(33, 64));
  CHECK(bounds(16, 1, 49'999, true) == std::pair(unset, unset));
  CHECK(bounds(16, 1, 50'000, true) == std::pair(9, 64));
  CHECK(bounds(64, 1, 7000, true) == std::pair(unset, unset));
  CHECK(bounds(64, 1, 7200, true) == std::pair(33, 64));
  probe.version = NCCL_VERSION(2, 28, 9);
  CHECK(bounds(16, 1) == std::pair(17, 64));
  config.maxCTAs = 12;
  CHECK(bounds(16, 1) == std::pair(5, 12));
  config.minCTAs = 1;
  CHECK(bounds(16, 1) == std::pair(1, 12));
}

TEST_CASE("a survey takes the fastest all-reduce, as its slowest rank has timed it") {
  for (bool const apart : {true, false}) {
    auto const machine = detail::nccl_machine() + (apart ? 1 : 0);
    // Ranks 1 and 2 report times that are longer than any of this rank.
    std::uint64_t const hour = 3'600'000'000, hours[][2] = {{0, 0}, {9, 1}, {2, 3}, {1, 4}};
    int sums = 0;
    auto const sum = [&](std::span<std::uint64_t> words, cudaStream_t) {
      auto const* const times = hours[sums++];
      std::uint64_t const others[] = {7, machine, times[0] * hour, 8, machine, times[1] * hour};
      copy_memory(words.data() + 3, others, sizeof others);
    };
    auto const found = detail::survey_ranks({"survey", 0, 3}, 7, sum);
    CHECK(found.machines == std::vector{detail::nccl_machine(), machine});
    CHECK(found.round_trip == std::chrono::hours(apart ? 3 : 0));
    CHECK(sums == (apart ? 4 : 1));
  }
}

TEST_CASE("a survey divides the all-reduce's time by the depth of the tree of all machines") {
  constexpr int ranks = 64;
  for (auto const& [machines, depth] :
       {std::pair(2, 1), std::pair(9, 4), std::pair(16, 4), std::pair(64, 6)}) {
    std::vector<std::uint64_t> others;  // Each has a color of its own, and reports 12 hours.
    for (int r = 1; r < ranks; ++r) {
      others.insert(others.end(),
                    {at(r), detail::nccl_machine() + at(r % machines), 43'200'000'000});
    }
    auto const sum = [&](std::span<std::uint64_t> words, cudaStream_t) {
      copy_memory(words.data() + 3, others.data(), std::span(others).size_bytes());
    };
    auto const found = detail::survey_ranks({"survey", 0, ranks}, 0, sum);
    CHECK(found.round_trip == std::chrono::hours(12 / depth));
  }
}

TEST_CASE("the first delayed step warns of channels that the delay makes needless") {
  nccl_communicator const parent(nccl_unique_id(), 0, 1);
  std::vector<std::uint64_t> machines(16);
  std::iota(machines.begin(), machines.end(), 0);
  // Without a config, the split would inherit the channels of its non-blocking parent.
  ncclConfig_t const defaults = NCCL_CONFIG_INITIALIZER;
  nccl_options const options{.config = defaults};
  for (int const milliseconds : {1, 10, 100}) {
    detail::rank_survey const found{machines, std::chrono::milliseconds(milliseconds)};
    struct surveyed : nccl_communicator {
      surveyed(ncclComm_t comm, nccl_options const& given, detail::rank_survey const& survey)
          : nccl_communicator(std::make_unique<detail::nccl_engine>(comm, 0, 0, given, survey),
                              {}) {}
    } comm(parent.native_handle(), options, found);
    warning_log const log;
    for (int step = 0; step < 2; ++step) detail::hints<nccl_communicator>::note_delay(comm);
    CHECK(warning_log::count("minCTAs = 1") == (milliseconds == 10 ? 1 : 0));
  }
}

TEST_CASE("only several long tails in a row give the warning of NCCL's kernel") {
  warning_log const log;
  detail::nccl_kernel_watch watch;
  auto const warnings_after = [&](int count, float tail, float step) {
    for (int i = 0; i < count; ++i) watch.note("watch", tail, step);
    return warning_log::count("host_staged_communicator");
  };
  CHECK(warnings_after(9, 99, 100) == 0);
  CHECK(warnings_after(2, 600, 1000) == 0);
  CHECK(warnings_after(9, 240, 1000) == 0);
  CHECK(warnings_after(2, 600, 1000) == 0);
  CHECK(warnings_after(9, 600, 1000) == 1);
}

//! In a rank process, which is a machine of its own. Rank 1 alone is slow: by 6 ms for each
//! of an all-reduce's 4 round trips.
inline void check_distant_ranks(process_rank const& self) {
  setenv("NCCL_HOSTID", std::to_string(self.rank).c_str(), 1);
  setenv("NCCL_NET", "Socket", 1);
  setenv("NCCL_SOCKET_IFNAME", "lo", 1);
  nccl_probe probe;
  if (self.rank == 1) probe.all_reduce_delay = std::chrono::milliseconds(24);
  nccl_communicator const created(self.id, self.rank, self.size);
  auto const split = nccl_communicator::split(created.native_handle(), 0, self.rank);
  REQUIRE(probe.created.size() == 3);
  CHECK(probe.destroyed == 1);
  for (int i = 0; i < 3; ++i) {
    auto const& call = probe.created[at(i)];
    CHECK((call && (i == 0 ? call->minCTAs == NCCL_CONFIG_UNDEF_INT : call->minCTAs >= 9)));
  }
}

TEST_CASE("all ranks take more channels if one of them measures a high latency") {
  if (!has_devices(9)) return;
  CHECK(run_processes("distant", 9, nccl_unique_id()) == std::vector(9, 0));
}

TEST_CASE("a borrowed communicator gets advice on its channels, once") {
  nccl_communicator const owner(nccl_unique_id(), 0, 1);
  nccl_communicator_ref borrowed(owner.native_handle());
  nccl_probe probe;
  probe.version = NCCL_VERSION(2, 30, 7);
  static std::vector<std::string> said;
  auto const show =
      std::exchange(detail::show_warning, [](char const* text) { said.emplace_back(text); });
  auto const warnings_after = [&](int ranks) {
    std::vector<std::uint64_t> machines(at(ranks));
    std::iota(machines.begin(), machines.end(), 0);
    detail::hints<nccl_communicator_ref>::set_machines(borrowed, machines);
    return said.size();
  };
  CHECK(warnings_after(8) == 0);
  for (auto const& [name, value] :
       {std::pair("NCCL_MIN_P2P_NCHANNELS", "16"), std::pair("NCCL_MAX_NCHANNELS", "2")}) {
    setenv(name, value, 1);
    CHECK(warnings_after(16) == 0);
    unsetenv(name);
  }
  CHECK(warnings_after(16) == 1);
  CHECK(warnings_after(32) == 1);
  detail::show_warning = show;
  CHECK(said.at(0).find("NCCL_MIN_P2P_NCHANNELS=16") != std::string::npos);
}

TEST_CASE(
    "the levels of a hierarchy inherit their job's settings, and one machine keeps its channels") {
  if (!has_devices(9)) return;
  nccl_probe const probe;
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  config.maxCTAs = 16;
  on_ranks(9, {.config = config}, [](nccl_communicator& job, auto const&) {
    CHECK(make_hierarchy(job.native_handle(), 3).nodes() == 3);
  });
  CHECK(probe.all_gathers == 27);  // one machine has all ranks, so the job connects its ring too
  REQUIRE(probe.created.size() == 36);
  for (auto const& for_norms : std::span(probe.created).last(9))
    CHECK((for_norms && for_norms->minCTAs == 1 && for_norms->maxCTAs == 1));
  for (int i = 0; i < 27; ++i) {
    auto const& call = probe.created[at(i)];
    CHECK((call && call->maxCTAs == 16 && call->minCTAs == config.minCTAs));
  }
}

}  // namespace scape::testing
