// SPDX-License-Identifier: Apache-2.0
#include "cases/block_topk.hpp"
#include "cases/partitioned_topk_mask.hpp"

#include <scape/packed_bitmask.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

namespace {

using namespace topk_cases;

TEST_CASE("the number of threads does not matter") {
  auto const n = large<host_backend>;
  sweep points;
  for (auto const& entry : patterns) {
    auto const& name = entry.first;
    CAPTURE(name);
    auto const scores = make<host_backend>(entry.second, n, 2);
    fixture<host_backend> one(scape::layout(n, 1), 1), two(scape::layout(n, 1), 2),
        three(scape::layout(n, 1), 3);
    auto const exclude = random_exclude<host_backend>(n, 3, 3);
    for (auto const k : ks_of(n)) {
      for (auto const& options : {scape::topk_options{}, scape::topk_options{.exclude = exclude}}) {
        if (points.skips()) continue;
        auto const mask = one({k}, scores, options);
        CHECK(two({k}, scores, options) == mask);
        CHECK(three({k}, scores, options) == mask);
      }
    }
  }
}

TEST_CASE("a statistic that prefetches stays within its elements") {
  struct prefetching {
    std::span<float const> scores;
    std::int64_t* last;
    float operator()(std::int64_t i) const { return scores[static_cast<std::size_t>(i)]; }
    void prefetch(std::int64_t i) const {
      scape::prefetch_word(scores.data() + i);
      *last = std::max(*last, i + 63);
    }
  };
  static_assert(scape::detail::topk::prefetching_statistic<prefetching>);
  for (std::int64_t const n : {1000, 1087, 1088, 5000}) {
    scape::layout const layout(n, 1);
    scape::host_buffer const scratch(scape::partitioned_topk_mask_bytes(layout));
    auto const scores = make<host_backend>(patterns.at("normal"), n);
    auto const plan = layout.plan(0.1);
    words mask(static_cast<std::size_t>(layout.words_per_shard()));
    std::int64_t last = 0;
    scape::partitioned_topk_mask(scape::host_context{scratch.bytes()}, layout, plan, 0,
                                 prefetching{scores, &last}, std::span(mask));
    CHECK(last < n);
    CHECK((last > 0) == (n >= 1088));
    CHECK(mask == expected(layout, plan.group_k, scores));
  }
}

TEST_CASE("a selection reads every element about once, whatever its density and threads") {
  std::int64_t const n = 1 << 20;
  scape::layout const layout(n, 1);
  scape::host_buffer const scratch(scape::partitioned_topk_mask_bytes(layout));
  auto const scores = make<host_backend>(patterns.at("normal"), n);
  words mask(static_cast<std::size_t>(layout.words_per_shard()));
  for (auto const& run : {std::pair(1, 0.5), {64, 0.5}, {64, 0.1}}) {
    auto const threads = run.first;
    auto const density = run.second;
    CAPTURE(threads);
    CAPTURE(density);
    scape::host_pool pool(threads);
    std::atomic<std::int64_t> reads = 0;
    auto const counted = [&](std::int64_t i) {
      reads.fetch_add(1, std::memory_order_relaxed);
      return scores[static_cast<std::size_t>(i)];
    };
    auto const plan = layout.plan(density);
    scape::host_context const ctx{scratch.bytes(), &pool};
    scape::partitioned_topk_mask(ctx, layout, plan, 0, counted, std::span(mask));
    CHECK(reads < n + n / 10);
    CHECK(scape::packed_bitmask::count(ctx, mask) == plan.group_k[0]);
  }
}

#if defined(__SSE2__)
TEST_CASE("flush-to-zero does not matter") {
  std::int64_t const n = 4097;
  fixture<host_backend> select(scape::layout(n, 1));
  auto const scores = make<host_backend>(patterns.at("denormals"), n);
  auto const want = select({n / 10}, scores);
  auto const saved = _mm_getcsr();
  _mm_setcsr(saved | 0x8040U);
  auto const flushed = select({n / 10}, scores);
  _mm_setcsr(saved);
  CHECK(flushed == want);
}
#endif

}  // namespace
