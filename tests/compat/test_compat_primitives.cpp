// SPDX-License-Identifier: Apache-2.0
//! @file
//! A training loop over the fused forms of the primitives.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include <scape/gather.hpp>
#include <scape/scape.hpp>
#include <scape/step_memory.hpp>

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::fused_loop {
namespace {

constexpr int steps = 20;

std::vector<float> train(
    scape::thread_communicator& comm, scape::layout const& layout, double density,
    std::vector<float> weights,
    std::function<void(std::span<float>, std::span<float>)> const& forward_and_backward) {
  std::vector<float> gradient(weights.size());
  scape::host_buffer const scratch(
      std::max({scape::partitioned_topk_mask_bytes<scape::host_context>(layout),
                scape::lagged_mask_allgather<scape::thread_communicator>::scratch_bytes(layout),
                scape::step_memory<scape::host_context>::scratch_bytes(layout)}));
  scape::host_context const ctx{scratch.bytes()};
  auto const rank = comm.rank();
  auto const first = layout.begin(rank),
             own = layout.shard_size(rank);  // the shard that it updates
  std::vector<float> residual(layout.size()), m(own), v(own), rest(own);
  std::vector<std::uint16_t> age(own);
  scape::group_arguments const group{.lr = 1e-3F, .weight_decay = 0.1F};
  auto const plan = layout.plan(density);

  using masks_type = scape::lagged_mask_allgather<scape::thread_communicator>;
  std::vector<scape::mask_word> words(masks_type::storage_words(layout, 0));
  masks_type masks(layout, rank, 0, words);

  using memory_type = scape::step_memory<scape::host_context>;
  auto const wire = scape::wire::float4;
  scape::host_buffer const memory(memory_type::bytes(layout, rank, wire));
  memory_type step(layout, rank, wire, {0.9F, 0.95F, 1e-8F}, memory.bytes());

  for (int t = 0; t < steps; ++t) {
    forward_and_backward(weights, gradient);
    auto const score = [&](std::int64_t i) {
      return residual[first + i] + 0.1F * gradient[first + i];
    };
    scape::partitioned_topk_mask(ctx, layout, plan, rank, score, masks.local(t));
    masks.start(ctx, comm, t, plan);
    auto const now = step.next(ctx, masks.wait(ctx, t).data(), plan);

    auto const received = scape::sparse_reduce_scatter(ctx, comm, now, gradient.data(),
                                                       residual.data(), age.data(), step.buffers());
    scape::single_buffer_moment_rebuild<scape::adamw>(
        ctx, now, received, &group, {m.data(), v.data(), age.data(), rest.data()},
        gradient.data() + first, weights.data() + first, step.buffers().returned.data());
    scape::sparse_all_gather(ctx, comm, now, step.buffers(), weights.data());
  }
  CHECK(std::ranges::count(std::span(residual).subspan(1400), 0.0F) == 100);  // frozen
  return weights;
}

TEST_CASE("an optimizer made of the primitives") {
  for (int const ranks : {1, 3}) {
    scape::layout const layout(
        1500, ranks,
        {{.offset = 0, .length = 1400},
         {.offset = 1400, .length = 100, .policy = scape::span_policy::frozen}});
    scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
      auto const gradient_at = [&](int t) {
        auto gradient = normal_gradient(4, comm.rank(), t, 1500);
        std::fill(gradient.begin() + 1400, gradient.end(), std::numeric_limits<float>::quiet_NaN());
        return gradient;
      };
      for (double const density : {1.0, 0.1}) {
        int t = 0;
        auto const weights = train(comm, layout, density, initial_weights(1500), [&](auto, auto g) {
          std::ranges::copy(gradient_at(t++), g.begin());
        });
        auto const hash =
            scape::detail::hash_of<scape::host_context>("test", std::as_bytes(std::span(weights)));
        auto const hashes = scape::gather(scape::host_context{}, comm, hash);
        CHECK(std::ranges::count(hashes, hash) == ranks);
        if (density < 1) continue;
        scape::sparse_optimizer_options o;
        o.density = 1;
        o.ramp_steps = 0;
        o.lag = 0;
        optimizer_rig<thread_backend, scape::adamw> r(comm, layout, o);
        for (int s = 0; s < steps; ++s) {
          r.step(gradient_at(s), {.lr = 1e-3F, .weight_decay = 0.1F});
        }
        CHECK(same_bits(r.current_weights(), weights));
      }
    });
  }
}

}  // namespace
}  // namespace scape::testing::fused_loop
