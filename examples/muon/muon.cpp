// SPDX-License-Identifier: Apache-2.0
//! @file
//! Four ranks train a network with one hidden layer. Each rank runs Muon on its own gradient of the
//! hidden matrix, and passes the update to scape, which averages it over the ranks. The other
//! tensors train with AdamW in the same step.

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdio>
#include <exception>
#include <random>
#include <span>
#include <stdexcept>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

#include "basis_rotation/methods.hpp"

namespace {

constexpr int ranks = 4, steps = 200, batch = 8;
constexpr std::size_t inputs = 32, width = 12, area = width * inputs;
constexpr std::size_t bias_at = area, head_at = bias_at + width, parameters = head_at + width;

std::vector<float> random_weights(unsigned seed) {
  std::mt19937 random(seed);
  std::normal_distribution<float> normal(0, 0.25F);
  std::vector<float> weights(parameters);
  for (auto& w : weights) w = normal(random);
  return weights;
}

//! Returns the network's output for `x`, and stores its hidden activations.
float forward(std::span<float const> weights, std::span<float const> x, std::span<float> hidden) {
  float output = 0;
  for (std::size_t i = 0; i < width; ++i) {
    float sum = weights[bias_at + i];
    for (std::size_t j = 0; j < inputs; ++j) sum += weights[i * inputs + j] * x[j];
    hidden[i] = std::tanh(sum);
    output += weights[head_at + i] * hidden[i];
  }
  return output;
}

//! Draws a batch, and returns the mean squared difference from the teacher's outputs.
float backward(std::span<float const> weights, std::span<float const> teacher, std::mt19937& random,
               std::span<float> gradient) {
  std::ranges::fill(gradient, 0.0F);
  float loss = 0;
  for (int sample = 0; sample < batch; ++sample) {
    std::array<float, inputs> x{};
    std::array<float, width> hidden{};
    for (auto& value : x) value = std::normal_distribution<float>()(random);
    float const target = forward(teacher, x, hidden);
    float const error = forward(weights, x, hidden) - target, slope = 2 * error / batch;
    for (std::size_t i = 0; i < width; ++i) {
      float const inner = slope * weights[head_at + i] * (1 - hidden[i] * hidden[i]);
      for (std::size_t j = 0; j < inputs; ++j) gradient[i * inputs + j] += inner * x[j];
      gradient[bias_at + i] += inner;
      gradient[head_at + i] += slope * hidden[i];
    }
    loss += error * error / batch;
  }
  return loss;
}

void train(scape::thread_communicator& comm) {
  constexpr auto always = scape::span_policy::always;
  std::vector<scape::parameter_span> const tensors = {
      {.name = "hidden", .length = area, .input = scape::span_input::update},
      {.name = "bias", .offset = bias_at, .length = width, .policy = always},
      {.name = "head", .offset = head_at, .length = width, .policy = always}};
  auto const [options, shards] = scape::settings_of(scape::recipe_name::recommended);
  scape::layout const layout(parameters, comm.size(), tensors, shards);
  auto opt = scape::make_optimizer<scape::adamw>(comm, layout, options);

  // This object holds the rank's own Nesterov momentum. Its step orthogonalizes that, and scales it
  // by 0.2 sqrt(max(rows, columns)), so that AdamW's learning rate suits both optimizers.
  auto const muon = basis_rotation::make_muon(width, inputs, /*momentum=*/0.9F);

  auto const teacher = random_weights(1);
  auto weights = random_weights(2);
  std::vector<float> gradient(parameters), update(area);
  std::mt19937 random(static_cast<unsigned>(3 + comm.rank()));
  std::array<float, 5> losses{};  // Each is the mean over a fifth of the run.
  for (std::size_t step = 0; step < steps; ++step) {
    constexpr auto period = steps / losses.size();
    losses[step / period] += backward(weights, teacher, random, gradient) / period;

    // A step from zero at the rate -1 yields the update, which takes the gradient's place.
    std::ranges::fill(update, 0.0F);
    muon->step(update, std::span(gradient).first(area), /*lr=*/-1);
    std::ranges::copy(update, gradient.begin());

    opt.step(weights, gradient, {.lr = 0.03F * (1 - static_cast<float>(step) / steps)});
    if (comm.rank() == 0 && (step + 1) % period == 0)
      std::printf("step %3zu  loss %.4f\n", step + 1, losses[step / period]);
  }
  opt.deliver(weights);
  if (!(losses.back() < losses.front() / 4)) throw std::runtime_error("the loss did not fall");
}

}  // namespace

int main() try {
  scape::run_threads(ranks, train);
  return 0;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
