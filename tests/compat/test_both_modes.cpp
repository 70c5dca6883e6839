// SPDX-License-Identifier: Apache-2.0
// One program with the optimizers of both modes, and what only the default mode has of 0.2a.
#include <doctest/doctest.h>

#include <array>
#include <cstddef>
#include <span>
#include <sstream>
#include <utility>
#include <vector>

#include <scape/comm/self.hpp>

#include "compat/both_modes.hpp"
#include "support/raises.hpp"

namespace scape::testing::both_modes {
namespace {

using options = sparse_optimizer_options;
constexpr options sparse = {.density = 0.1, .ramp_steps = 5, .max_norm = 1};

//! Rank 0 trains with `first`, rank 1 with `second`.
std::vector<float> weights_of(training* first, training* second, options const& o = sparse) {
  std::array<std::vector<float>, 2> weights;
  run_threads(2, [&](thread_communicator& comm) {
    weights.at(static_cast<std::size_t>(comm.rank())) =
        (comm.rank() == 0 ? first : second)(comm, o);
  });
  CHECK(weights[0] == weights[1]);
  return weights[0];
}

//! An optimizer of one rank with its memory.
template <class Optimizer>
struct alone {
  self_communicator comm;
  host_buffer storage, scratch;
  host_context ctx;
  Optimizer optimizer;

  alone(layout const& l, options const& o)
      : storage(Optimizer::storage_bytes(l, o)),
        scratch(Optimizer::scratch_bytes(l, o)),
        ctx{scratch.bytes()},
        optimizer(comm, l, o, storage.bytes()) {}
};
using half_wire = sparse_optimizer<adamw, self_communicator, float16>;

}  // namespace

TEST_CASE("both modes link into one program and give the same bits, also as ranks of one job") {
  auto const with_adamw = weights_of(train_with<adamw>, train_with<adamw>);
  CHECK(weights_of(train_adamw_in_core, train_adamw_in_core) == with_adamw);
  CHECK(weights_of(train_adamw_in_core, train_with<adamw>) == with_adamw);
  auto const with_adams = weights_of(train_with<adams>, train_with<adams>);
  CHECK(weights_of(train_adams_in_core, train_adams_in_core) == with_adams);
  CHECK(with_adams != with_adamw);
}

TEST_CASE("core mode refuses every deprecated option by name, and the default mode takes it") {
  std::pair<char const*, void (*)(options&)> const changes[] = {
      {"legacy_recipe", [](options& o) { o.legacy_recipe = true; }},
      {"weight_decay", [](options& o) { o.weight_decay = 0.1F; }},
      {"clip_norm", [](options& o) { o.clip_norm = 1; }},
      {"clip is", [](options& o) { o.clip = clip_scope::mean_square; }},
      {"density_ramp_steps", [](options& o) { o.density_ramp_steps = 5; }},
      {"statistic", [](options& o) { o.statistic = statistic_kind::random; }},
      {"seed", [](options& o) { o.seed = 1; }},
      {"first", [](options& o) { o.first = first_mask::statistic; }},
      {"moment_scaling", [](options& o) { o.moment_scaling = age_scaling::none; }},
      {"step_scaling", [](options& o) { o.step_scaling = age_scaling::none; }},
      {"tau_max", [](options& o) { o.tau_max = 4; }},
      {"unmasked", [](options& o) { o.unmasked = unmasked_moment::decay; }},
      {"offload_chunk", [](options& o) { o.offload_chunk = 1; }}};
  for (auto const& change : changes) {
    options o = {.density = 0.1, .ramp_steps = 5};
    change.second(o);
    run_threads(1, [&](thread_communicator& comm) {
      CHECK(rejects([&] { train_adamw_in_core(comm, o); }, {change.first, "SCAPE_NO_DEPRECATED"}));
      CHECK(train_with<adamw>(comm, o)[1] > 0);
    });
  }
}

TEST_CASE("Wire = float16 sends IEEE halves, saturates, and keeps the rest in the residual") {
  // With beta1 = 0 the gradient itself is sent, and the first moment is what arrived.
  std::vector<float> const gradient = {1 + 0x1p-10F + 0x1p-12F, -70000, 0x1p-24F + 0x1p-27F};
  std::vector<float> weights(gradient.size());
  alone<half_wire> half(layout(3, 1), {.density = 1, .beta1 = 0});
  half.optimizer.step(half.ctx, weights, gradient, {});
  auto const all = [](std::span<float const> x) { return std::vector(x.begin(), x.end()); };
  CHECK(all(half.optimizer.first_moment()) == std::vector<float>{1 + 0x1p-10F, -65504, 0x1p-24F});
  CHECK(all(half.optimizer.residual()) == std::vector<float>{0x1p-12F, -4496, 0x1p-27F});
  CHECK(weights[0] == static_cast<float>(float16(-1e-3F)));
  CHECK(weights[0] + half.optimizer.weight_residual()[0] == doctest::Approx(-1e-3).scale(0));
}

TEST_CASE("master_weights() has the float weights behind 16-bit ones") {
  options const o = {.density = 1, .master_weights = true};
  std::vector<float> const gradient(3, 1);
  std::vector<bfloat16> weights(3, bfloat16(1));
  alone<half_wire> run(layout(3, 1), o);
  auto& optimizer = run.optimizer;
  for (int step = 1; step <= 3; ++step) {
    optimizer.step(run.ctx, weights, gradient, {.lr = 1e-4F});
    CHECK(static_cast<float>(weights[2]) == 1);
    CHECK(1 - optimizer.master_weights()[2] == doctest::Approx(1e-4 * step).scale(0).epsilon(0.01));
  }
  std::stringstream file;
  optimizer.save(run.ctx, file);
  optimizer.load(run.ctx, file);
  CHECK(rejects([&] { (void)optimizer.master_weights(); }, {"before the next step"}));
  optimizer.step(run.ctx, weights, gradient, {.lr = 1e-4F});
  CHECK(1 - optimizer.master_weights()[2] == doctest::Approx(4e-4).scale(0).epsilon(0.01));

  CHECK(alone<half_wire>(layout(3, 1), {.density = 1}).optimizer.master_weights().empty());
  alone<sparse_optimizer<adamw, self_communicator>> const current(layout(3, 1), o);
  CHECK(rejects([&] { (void)current.optimizer.master_weights(); }, {"legacy_recipe"}));
}

}  // namespace scape::testing::both_modes
