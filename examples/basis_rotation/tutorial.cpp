// SPDX-License-Identifier: Apache-2.0
//! @file
//! Four ranks train four matrices, each with its own rotated Adam, and send 30 % of the updates in
//! 4 bits. They save a checkpoint halfway; a second job resumes it and ends with the same bits.

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <random>
#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <span>
#include <sstream>
#include <stdexcept>
#include <vector>

#include "basis_rotation/methods.hpp"

namespace {

constexpr int ranks = 4, steps = 120;
constexpr std::size_t side = 12, area = side * side, parameters = 4 * area;

//! Every row of every matrix is a linear regression whose best weights are all 1. Neighbouring
//! inputs are correlated, so the Hessian is far from diagonal: that is where a rotation helps.
//! Returns the loss. The batch depends only on step and rank, so a resumed job sees the same data.
float backward(std::vector<float> const& weights, std::vector<float>& gradient, std::int64_t step,
               int rank) {
  constexpr int batch = 4;
  std::mt19937 random(static_cast<unsigned>(step * ranks + rank));
  std::normal_distribution<float> normal;
  std::ranges::fill(gradient, 0.0F);
  float loss = 0;
  for (int sample = 0; sample < batch; ++sample) {
    std::array<float, side> x{normal(random)};
    for (std::size_t j = 1; j < side; ++j) x[j] = 0.8F * x[j - 1] + 0.6F * normal(random);
    for (std::size_t row = 0; row < parameters; row += side) {
      float error = 0;
      for (std::size_t j = 0; j < side; ++j) error += (weights[row + j] - 1) * x[j];
      for (std::size_t j = 0; j < side; ++j) gradient[row + j] += error * x[j] / batch;
      loss += error * error / (batch * parameters);
    }
  }
  return loss;
}

//! A rank's part of a checkpoint. A real job writes it to binary files.
struct checkpoint {
  std::stringstream optimizers;
  std::vector<float> weights;
};

//! One rank of a job. Returns its final weights.
std::vector<float> train(scape::thread_communicator& comm, checkpoint& saved, bool resume) {
  // Each rank has an optimizer of its own for every matrix, and scape averages their updates.
  std::vector<scape::parameter_span> tensors;
  std::vector<basis_rotation::matrix_step_pointer> rotated;
  for (auto const* const name : {"q", "k", "v", "out"}) {
    auto const offset = static_cast<std::int64_t>(tensors.size() * area);
    tensors.push_back(
        {.name = name, .offset = offset, .length = area, .input = scape::span_input::update});
    rotated.push_back(
        basis_rotation::make_rotated_adam({name, offset, side, side}, {.refresh_interval = 10}));
  }
  scape::layout const layout(parameters, comm.size(), tensors);
  auto optimizer =
      scape::make_optimizer<scape::adamw>(comm, layout, {.density = 0.3, .ramp_steps = steps / 4});

  std::vector<float> weights(parameters), gradient(parameters), update(parameters);
  std::mt19937 same_on_all_ranks(1);  // NOLINT(bugprone-random-generator-seed)
  for (auto& w : weights) w = std::normal_distribution<float>()(same_on_all_ranks);
  float const first_loss = backward(weights, gradient, 0, comm.rank());

  if (resume) {  // on all ranks, or on none
    optimizer.load(saved.optimizers);
    for (auto const& adam : rotated) adam->load_state(saved.optimizers);
    weights = saved.weights;
  }
  for (auto step = optimizer.calls(); step < steps; ++step) {
    float const loss = backward(weights, gradient, step, comm.rank());
    if (comm.rank() == 0 && !resume && step % 20 == 0) {
      std::printf("step %3d  loss %.5f\n", static_cast<int>(step), loss);
    }
    std::ranges::fill(update, 0.0F);  // A step from zero at the rate -1 yields the update.
    for (std::size_t i = 0; i < rotated.size(); ++i) {
      rotated[i]->step(std::span(update).subspan(i * area, area),
                       std::span(gradient).subspan(i * area, area), /*lr=*/-1);
    }
    optimizer.step(weights, update, {.lr = 0.2F * (1 - static_cast<float>(step) / steps)});
    if (!resume && optimizer.calls() == steps / 2) {
      optimizer.save(saved.optimizers);
      for (auto const& adam : rotated) adam->save_state(saved.optimizers);
      saved.weights = weights;
    }
  }
  optimizer.synchronize();

  if (!(backward(weights, gradient, 0, comm.rank()) < first_loss / 10)) {
    throw std::runtime_error("the loss did not fall");
  }
  return weights;
}

}  // namespace

int main() try {
  scape::run_threads(ranks, [](scape::thread_communicator& comm) {
    checkpoint saved;
    auto const uninterrupted = train(comm, saved, false);
    if (train(comm, saved, true) != uninterrupted) {
      throw std::runtime_error("the resumed job has other weights");
    }
  });
  std::printf("resumed at step %d: the same weights after step %d\n", steps / 2, steps);
  return 0;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
