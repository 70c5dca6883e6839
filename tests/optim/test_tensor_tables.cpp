// SPDX-License-Identifier: Apache-2.0
#include "cases/tensor_tables.hpp"

#include <doctest/doctest.h>

#include <cstdint>
#include <random>
#include <span>
#include <vector>

#include <scape/optim/make_optimizer.hpp>

#include "support/allocation_counter.hpp"

namespace scape::testing::tensor_tables {
namespace {

TEST_CASE("every element is found in its tensor") {
  for (unsigned seed = 0; seed < 50; ++seed) {
    CAPTURE(seed);
    std::mt19937 random(seed);
    std::vector<parameter_span> spans;
    std::vector<std::vector<float>> tensors;
    std::int64_t n = 0;
    for (auto count = 1 + random() % 40; count > 0; --count) {
      auto const length = static_cast<std::int64_t>(random() % (random() % 8 == 0 ? 3000 : 3));
      spans.push_back({.offset = n, .length = length});
      tensors.emplace_back(at(length));
      n += length;
    }
    layout const l(n, 1, spans);
    arena none({}, "test");
    detail::tensor_tables<host_context> tables(l, none);
    auto const view = tables.weights("test", {}, tensors).data();
    std::int64_t element = 0, wrong = 0;
    for (auto& tensor : tensors) {
      for (auto& x : tensor) wrong += &view[element++] == &x ? 0 : 1;
    }
    CHECK(wrong == 0);
  }
}

TEST_CASE("a steady step allocates nothing, wherever its tensors are") {
  run_threads(1, [](thread_communicator& comm) {
    auto const l = model_layout(1);
    auto opt = make_optimizer<adams>(comm, l, {.ramp_steps = 0});
    auto here = split<host_backend, bfloat16>(l, std::vector<bfloat16>(at(l.size()))), there = here;
    auto const gradient = split<host_backend, float>(l, normal_gradient(9, 0, 0, l.size()));
    for (int t = 0; t < 3; ++t) opt.step(here, gradient);
    auto const before = allocation_count.load();
    opt.step(there, gradient);
    opt.step(here, gradient);
    CHECK(allocation_count.load() == before);
  });
}

}  // namespace
}  // namespace scape::testing::tensor_tables
