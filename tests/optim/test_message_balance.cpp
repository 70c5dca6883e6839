// SPDX-License-Identifier: Apache-2.0
// The lengths of a step's messages: balanced shards, equal all-gather blocks, masks of blocks.
#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <numeric>
#include <random>
#include <string>
#include <vector>

#include <scape/scape.hpp>

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing {
namespace {

struct model_spans {
  std::vector<parameter_span> spans;
  std::int64_t n = 0;

  model_spans& add(span_policy policy, int times, std::initializer_list<std::int64_t> lengths) {
    for (int i = 0; i < times; ++i) {
      for (auto const length : lengths) {
        spans.push_back({.offset = n,
                         .length = length,
                         .policy = policy,
                         .group = policy == span_policy::always ? 1 : 0});
        n += length;
      }
    }
    return *this;
  }
};

// In both, the no-decay group of all one-dimensional tensors comes last.
model_spans gpt_1_8b() {
  constexpr std::int64_t d = 2048;
  return model_spans()
      .add(span_policy::sparse, 1, {50304 * d, 2048 * d})
      .add(span_policy::sparse, 34, {3 * d * d, d * d, 4 * d * d, 4 * d * d})
      .add(span_policy::always, 34, {d, d, 3 * d, d, d, d, 4 * d, d})
      .add(span_policy::always, 2, {d});
}
model_spans llama_7b() {
  constexpr std::int64_t d = 4096, f = 11008;
  return model_spans()
      .add(span_policy::sparse, 2, {32000 * d})
      .add(span_policy::sparse, 32, {d * d, d * d, d * d, d * d, d * f, d * f, d * f})
      .add(span_policy::always, 65, {d});
}

detail::transfer_sizes messages_of(layout const& l, double density, bool padded = false) {
  auto const plan = l.plan(density);
  return {{&l, 0, plan.counts, nullptr}, wire::float4, 0, 0, padded};
}
double longest_over_mean(detail::transfer_sizes const& sizes) {
  return static_cast<double>(sizes.longest * sizes.ranks) / static_cast<double>(sizes.total);
}
double longest_over_mean(std::span<std::int64_t const> sizes) {
  return static_cast<double>(std::ranges::max(sizes) * std::ssize(sizes)) /
         static_cast<double>(std::reduce(sizes.begin(), sizes.end()));
}

TEST_CASE("balanced shards of large models have messages and masks of about one length") {
  for (auto const& model : {gpt_1_8b(), llama_7b()}) {
    for (int const ranks : {8, 64, 1024}) {
      for (double const density : {0.1, 0.01}) {
        layout const l(model.n, ranks, model.spans, {.balance = density});
        for (double const now : {density, 0.3, 1.0}) {  // also during the warm-up
          CHECK(longest_over_mean(messages_of(l, now)) <= 1.05);
          auto const stride = messages_of(l, now, true).stride;
          CHECK((stride > 0 && stride % 16 == 0));
        }
        auto words = l.plan(density).counts;
        for (int p = 0; p < ranks; ++p) {
          words[at(p)] = detail::mask_code(l.shard_size(p), words[at(p)]).words();
        }
        CHECK(longest_over_mean(words) <= 1.3);
      }
    }
  }
}

TEST_CASE("very unequal messages are not padded") {
  auto const model = gpt_1_8b();
  auto const messages = messages_of({model.n, 1024, model.spans}, 0.01, true);
  CHECK(longest_over_mean(messages) > 30);
  CHECK(messages.stride == 0);
}

TEST_CASE("balanced shards cover any model, are aligned and grow by at most an eighth") {
  std::mt19937 random(1);  // NOLINT(bugprone-random-generator-seed): reproducible on purpose
  auto const below = [&](int n) { return std::uniform_int_distribution(0, n - 1)(random); };
  for (int round = 0; round < 300; ++round) {
    model_spans model;
    for (int i = below(8); i > 0; --i) {
      model.add(static_cast<span_policy>(below(3)), 1, {below(1 << below(16))});
    }
    layout_options options{.alignment = 1 + below(100)};
    layout const equal(model.n, 1 + below(9), model.spans, options);
    options.balance = below(11) / 10.0;
    layout const l(model.n, equal.shards(), model.spans, options);
    CHECK(l.boundaries().back() == model.n);
    CHECK(std::ranges::is_sorted(l.boundaries()));
    CHECK(8 * l.max_shard_size() <= 9 * equal.max_shard_size());
    for (auto const b : l.boundaries()) CHECK((b % options.alignment == 0 || b == model.n));
  }
}

TEST_CASE("invalid balance and block_length are refused") {
  for (auto const& options : {layout_options{.balance = 1.5}, layout_options{.block_length = 4},
                              layout_options{.boundaries = {0, 50, 100}, .balance = 0.1}}) {
    CHECK_THROWS_AS(layout(100, 2, options), argument_error);
  }
}

TEST_CASE("blocks shrink the mask by their length, and a checkpoint may change them") {
  run_threads(2, [](thread_communicator& comm) {
    std::string saved;
    std::int64_t element_bytes = 0;
    for (int const unit : {1, 8, 16, 1}) {
      layout const l(65536, 2, layout_options{.block_length = unit});
      optimizer_rig<thread_backend, adams> r(comm, l, exact_options(0.1));
      if (!saved.empty()) r.load(saved);
      r.step(normal_gradient(1, comm.rank(), unit, l.size()));
      auto const report = r.step(normal_gradient(2, comm.rank(), unit, l.size()));
      if (unit == 1) element_bytes = report.bytes.mask;
      CHECK(report.density == doctest::Approx(0.1).epsilon(1e-3));
      CHECK(report.bytes.mask % 16 == 0);
      CHECK(report.bytes.mask <= element_bytes / unit + 24);
      saved = r.saved();
    }
  });
}

TEST_CASE("a mask with parts of blocks is refused, unless its plan came from it") {
  self_communicator comm;
  using masks_type = lagged_mask_allgather<self_communicator>;
  layout const l(64, 1, layout_options{.block_length = 8});
  std::vector<mask_word> storage(at(masks_type::storage_words(l, 1)));
  host_buffer const scratch(masks_type::scratch_bytes(l));
  host_context const ctx{scratch.bytes()};
  masks_type masks(l, 0, 1, storage);
  masks.local(0)[0] = 0xff0;
  CHECK_THROWS_AS(masks.start(ctx, comm, 0, l.plan(0.125)), argument_error);
  masks.start(ctx, comm, 0, plan_from_mask(ctx, l, masks.local(0)));
  CHECK(masks.wait(ctx, 0)[0] == 0xff0);
}

}  // namespace
}  // namespace scape::testing
