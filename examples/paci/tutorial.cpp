// SPDX-License-Identifier: Apache-2.0
//! @file
//! PACI on eight threads: a pipeline of four stages that never drains, with two replicas of each
//! stage, which take sparse AdamW steps together.

#include <algorithm>
#include <cstdio>
#include <deque>
#include <exception>
#include <scape/comm/threads.hpp>
#include <scape/gather.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/pipeline/stage_schedule.hpp>
#include <span>
#include <stdexcept>
#include <vector>

#include "paci/residual_layer.hpp"

namespace {

constexpr int stages = 4, replicas = 2;
constexpr int window = 2, steps = 120;  // an optimizer step after every `window` backward passes

//! Neighbouring stages are neighbouring ranks of `world`. `peers` are the replicas of this stage.
void run_stage(scape::thread_communicator& world, scape::thread_communicator& peers) {
  int const stage = world.rank() % stages, previous = world.rank() - 1, next = world.rank() + 1;
  bool const first = stage == 0, last = stage + 1 == stages;
  scape::stage_schedule schedule({stages, stage, window, std::int64_t{steps} * window});

  // One copy of the weights, and activations for each micro-batch in flight.
  paci::residual_layer layer(stage, peers.rank(), schedule.limit());
  scape::layout const layout(std::ssize(layer.weights), replicas);
  auto optimizer =
      scape::make_optimizer<scape::adamw>(peers, layout, {.density = 0.1, .ramp_steps = steps / 4});

  scape::host_context const ctx;
  std::vector<float> x(layer.values), y(layer.values), dx(layer.values), dy(layer.values), losses;
  scape::thread_handle sending_y, sending_dx;
  while (!schedule.finished()) {
    if (schedule.step_is_due()) {
      // No flush: the micro-batches in flight will meet newer weights in their backward pass.
      float const lr = 0.02F * (1 - static_cast<float>(schedule.windows()) / steps);
      auto const& report =
          optimizer.step(layer.weights, layer.gradient, {.lr = lr, .gradient_divisor = window});
      schedule.step(!report.skipped);
      std::ranges::fill(layer.gradient, 0.0F);
    } else if (schedule.admits_forward()) {
      // The schedule admits only limit() micro-batches at a time, which bounds that staleness.
      auto const m = schedule.forward();
      if (first) layer.read_input(m, x);
      if (!first) world.recv(ctx, std::span(x), previous).wait(ctx);
      sending_y.wait(ctx);  // the last message must have left its buffer
      layer.forward(schedule.slot(m), x, y);
      if (last) losses.push_back(layer.loss(m, y, dy));
      if (!last) sending_y = world.send<float>(ctx, y, next);
    } else {
      auto const m = schedule.backward().micro_batch;
      if (!last) world.recv(ctx, std::span(dy), next).wait(ctx);
      sending_dx.wait(ctx);
      layer.backward(schedule.slot(m), dy, dx);
      if (!first) sending_dx = world.send<float>(ctx, dx, previous);
    }
  }
  sending_y.wait(ctx);
  sending_dx.wait(ctx);
  optimizer.synchronize();

  if (last && !(losses.back() < losses.front() / 10)) {
    throw std::runtime_error("the loss did not fall");
  }
  auto const drifts = scape::gather(ctx, world, static_cast<int>(schedule.max_drift()));
  if (world.rank() != stages - 1) return;
  for (std::size_t m = 0; m < losses.size(); m += 40) {
    std::printf("step %3zu  loss %.5f\n", m / window, losses[m]);
  }
  std::printf("most steps between a forward pass and its backward pass, by stage:");
  for (int const drift : std::span(drifts).first(stages)) std::printf(" %d", drift);
  std::printf("\n");
}

}  // namespace

int main() try {
  std::deque<scape::thread_group> groups;  // one for each stage
  for (int stage = 0; stage < stages; ++stage) groups.emplace_back(replicas);
  scape::run_threads(stages * replicas, [&](scape::thread_communicator& world) {
    auto& group = groups[static_cast<std::size_t>(world.rank() % stages)];
    auto peers = group.communicator(world.rank() / stages);
    run_stage(world, peers);
  });
  return 0;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
