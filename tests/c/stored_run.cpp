// SPDX-License-Identifier: Apache-2.0
//! @file
//! Resumes a run that the wrapper of examples/cpp17_trainer saved: see fixtures/README.md.

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>

#include "../fixtures/wrapper_run.hpp"
#include "trainer.h"

namespace scape::testing::c_stored_run {

namespace fs = std::filesystem;
namespace run = fixtures::wrapper;

//! Returns the weights after the load, and run::later_steps steps later. With `regroups`, another
//! optimizer takes those steps.
run::record resume(c_rank const& self, scape_settings const& settings, char const* folder,
                   bool regroups = false) {
  auto* const weights = static_cast<float*>(self.weights);
  auto* const gradient = static_cast<float*>(self.gradient);
  std::array<scape_tensor, 2> const tensors = {
      {SCAPE_TENSOR("w", weights, 2, run::rows, run::columns),
       SCAPE_TENSOR("b", weights + 2 * run::matrix, 1, 1, run::rows)}};
  scape_optimizer* optimizer = nullptr;
  auto const current = [&] {
    check(scape_wait(optimizer));
    run::row copy;
    std::copy_n(weights, copy.size(), copy.begin());
    return copy;
  };
  std::fill_n(weights, run::row().size(), 0.0F);
  check(create(&optimizer, &self, tensors.data(), tensors.size(), &settings));
  std::int64_t next = -1;
  check(scape_load(optimizer, folder, &next));
  expect_true(next == run::saved_step, "the wrapper's step");
  run::record result{current(), {}};
  if (regroups) {
    auto* const last = optimizer;
    wait_for_all_ranks();
    check(create(&optimizer, &self, tensors.data(), tensors.size(), &settings));
    check(scape_regroup(optimizer, last, optimizer, &next));
    destroy(last);
  }
  for (int step = run::saved_step; step < run::saved_step + run::later_steps; ++step) {
    std::ranges::copy(run::gradient(current(), step, self.rank), gradient);
    check(scape_add_gradient(optimizer, 1, 0, gradient + 2 * run::matrix, run::rows, true));
    check(scape_add_gradient(optimizer, 0, SCAPE_ALL_LAYERS, gradient, 2 * run::matrix, true));
    check(scape_finish_step(optimizer, run::learning_rate));
  }
  check(scape_deliver(optimizer));
  result.later = current();
  destroy(optimizer);
  return result;
}

float distance(run::row const& a, run::row const& b) {
  float sum = 0;
  for (std::size_t j = 0; j < a.size(); ++j) sum += std::abs(a[j] - b[j]);
  return sum;
}

}  // namespace scape::testing::c_stored_run

void test_wrapper_checkpoint(c_rank const* self, char const* folder) {
  using namespace scape::testing::c_stored_run;
  auto const fixture = fs::path(__FILE__).parent_path() / "../fixtures/6083d4c/wrapper";
  run::record want{};
  std::ifstream expected(fixture / "expected", std::ios::binary);
  expect_true(expected.read(reinterpret_cast<char*>(&want), sizeof(want)).good(), "the fixture");
  if (self->rank == 0) {
    fs::create_directories(folder);
    fs::copy(fixture / "folder", folder);
  }
  wait_for_all_ranks();

  auto pair = split_in_halves(self);
  scape_settings wrapper = SCAPE_SETTINGS_INITIALIZER;
  wrapper.damping = wrapper.delay = 0;
  wrapper.ramp_steps = 0;
  wrapper.buckets = 4;
  auto const got = resume(pair, wrapper, folder);
  expect_true(got.saved == want.saved, "the wrapper's weights");
  expect_true(distance(got.later, want.later) < 0.02F * distance(want.saved, want.later),
              "the wrapper's next steps");

  // The run had no warm-up, so the defaults begin none, but a caller may ask for one.
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  auto const by_default = resume(pair, settings, folder);
  expect_true(by_default.saved == want.saved, "the wrapper's weights with the defaults");
  expect_true(resume(pair, settings, folder, /*regroups=*/true).later == by_default.later,
              "no warm-up after a regroup");
  expect_true(resume(pair, without_warm_up(), folder).later == by_default.later, "no warm-up");
  check(scape_use_recipe(&settings, SCAPE_RECIPE_RECOMMENDED));
  expect_true(resume(pair, settings, folder).later != by_default.later, "the recipe's warm-up");
  free_half(&pair);
}
