// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>
#include <sys/resource.h>

#include <algorithm>
#include <atomic>
#include <climits>

#include <scape/comm/threads.hpp>
#include <scape/limits.hpp>

#include "support/raises.hpp"

#if defined(__has_feature)
#define SCAPE_HAS_FEATURE(name) __has_feature(name)
#else
#define SCAPE_HAS_FEATURE(name) 0
#endif

namespace scape::testing {
namespace {

// Sanitizers reserve terabytes of address space, so no cap can be set under them.
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__) || \
    SCAPE_HAS_FEATURE(address_sanitizer) || SCAPE_HAS_FEATURE(thread_sanitizer)
constexpr bool sanitized = true;
#else
constexpr bool sanitized = false;
#endif

//! `ulimit -v 2000000` for the duration of a test case.
class capped_memory {
 public:
  capped_memory() {
    REQUIRE(getrlimit(RLIMIT_AS, &before_) == 0);
    rlimit const cap{std::min(before_.rlim_cur, rlim_t{2000000} * 1024), before_.rlim_max};
    if (!sanitized) REQUIRE(setrlimit(RLIMIT_AS, &cap) == 0);
  }
  ~capped_memory() { setrlimit(RLIMIT_AS, &before_); }

 private:
  rlimit before_ = {};
};

TEST_CASE_FIXTURE(capped_memory, "sizes above the limits are refused") {
  for (int const n : {max_thread_ranks + 1, INT_MAX}) {
    CHECK(rejects([&] { run_threads(n, [](thread_communicator&) {}); }, {"the limit is 1024"}));
  }
  for (int const n : {max_in_flight + 1, INT_MAX}) {
    CHECK(rejects([&] { thread_group const group(2, {.in_flight = n}); }, {"the limit is 4096"}));
  }
  for (int const n : {max_pool_threads + 1, INT_MAX}) {
    CHECK(rejects([&] { host_pool const pool(n); }, {"the limit is 4096"}));
  }
  CHECK_NOTHROW(thread_group{max_thread_ranks});
  CHECK_NOTHROW(thread_group(2, {.in_flight = max_in_flight}));
}

TEST_CASE_FIXTURE(capped_memory,
                  "what the system cannot provide is a resource_error" * doctest::skip(sanitized)) {
  CHECK(raises<resource_error>(
      [] { thread_group const group(max_thread_ranks, {.in_flight = max_in_flight}); },
      {"1024 ranks with in_flight 4096", "out of memory"}));
  std::atomic<int> ran = 0;
  auto const rank = [&](thread_communicator&) { ++ran; };
  CHECK(raises<resource_error>([&] { run_threads(max_thread_ranks, rank); }, {"1024 threads"}));
  CHECK(ran == 0);
  CHECK(raises<resource_error>([] { host_pool const pool(max_pool_threads); }, {"4096 threads"}));
  run_threads(2, rank);
  CHECK(ran == 2);
}

}  // namespace
}  // namespace scape::testing
