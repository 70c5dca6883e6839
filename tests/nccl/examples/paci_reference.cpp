// SPDX-License-Identifier: Apache-2.0

//! @file
//! paci_nccl's dense training, serially and in double, with its delays in closed form. It shares
//! only the data and the initial weights with the example, and prints the same line of losses.
//!
//! Usage: paci_reference <stages> <replicas> <window> <flush: 0|1> <steps> <width> <rows> <lr>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdio>
#include <string>
#include <vector>

#include "paci/mlp_task.hpp"

namespace {

using values = std::vector<double>;

// One stage, with every version of its weights.
class layer {
 public:
  layer(paci::mlp_task const& task, int stage) : width_(static_cast<std::size_t>(task.width)) {
    auto const initial = task.initial_weights(stage);
    versions_.emplace_back(initial.begin(), initial.end());
    gradient_ = m_ = v_ = values(initial.size());
  }

  // Turns one sample into the layer's output.
  void forward(values& x, int version) {
    auto const& w = versions_.at(static_cast<std::size_t>(version));
    input_ = hidden_ = x;
    for (std::size_t j = 0; j < width_; ++j) {
      double sum = w[width_ * width_ + j];
      for (std::size_t k = 0; k < width_; ++k) sum += w[j * width_ + k] * input_[k];
      hidden_[j] = std::tanh(sum);
      x[j] += hidden_[j];
    }
  }
  // Turns the output's gradient into the input's, with the newest weights.
  void backward(values& d) {
    auto const output_gradient = d;
    for (std::size_t j = 0; j < width_; ++j) {
      double const delta = output_gradient[j] * (1 - hidden_[j] * hidden_[j]);
      gradient_[width_ * width_ + j] += delta;
      for (std::size_t k = 0; k < width_; ++k) {
        gradient_[j * width_ + k] += delta * input_[k];
        d[k] += delta * versions_.back()[j * width_ + k];
      }
    }
  }
  // Adam with scape's default betas and epsilon.
  void step(double lr) {
    auto w = versions_.back();
    auto const t = static_cast<double>(versions_.size());
    for (std::size_t i = 0; i < w.size(); ++i) {
      m_[i] = 0.9 * m_[i] + 0.1 * gradient_[i];
      v_[i] = 0.95 * v_[i] + 0.05 * gradient_[i] * gradient_[i];
      w[i] -=
          lr * m_[i] / (1 - std::pow(0.9, t)) / (std::sqrt(v_[i] / (1 - std::pow(0.95, t))) + 1e-8);
      gradient_[i] = 0;
    }
    versions_.push_back(w);
  }

 private:
  std::size_t width_;
  std::vector<values> versions_;
  values input_, hidden_, gradient_, m_, v_;
};

struct pipeline {
  int stages, replicas, window;
  bool flush;
  paci::mlp_task task;
  std::vector<layer> layers = {};

  // The forward pass of micro-batch m at stage s follows the backward pass of m - (stages - s).
  [[nodiscard]] int forward_version(int stage, int m) const {
    return (flush ? m : std::max(0, m - (stages - stage) + 1)) / window;
  }
  // Accumulates one sample's part of the step's gradient, and returns its part of the step's loss.
  double learn(int replica, int m, int row) {
    double const weight = 1.0 / (static_cast<double>(task.values()) * window * replicas);
    values x(static_cast<std::size_t>(task.width));
    for (int i = row * task.width; auto& value : x) value = task.input(replica, m, i++);
    for (int stage = 0; auto& l : layers) l.forward(x, forward_version(stage++, m));
    double loss = 0;
    for (int i = row * task.width; auto& value : x) {
      double const error = value - task.target(replica, m, i++);
      loss += weight * error * error;
      value = 2 * weight * error;
    }
    for (auto l = layers.rbegin(); l != layers.rend(); ++l) l->backward(x);
    return loss;
  }
};

}  // namespace

int main(int argc, char** argv) {
  if (argc != 9) {
    std::fprintf(stderr,
                 "usage: paci_reference stages replicas window flush steps width rows lr\n");
    return 2;
  }
  auto const integer = [&](int i) { return std::stoi(argv[i]); };
  pipeline p{integer(1), integer(2), integer(3), integer(4) != 0, {integer(6), integer(7)}};
  for (int stage = 0; stage < p.stages; ++stage) p.layers.emplace_back(p.task, stage);
  values losses(static_cast<std::size_t>(integer(5)));
  for (int m = 0; auto& loss : losses) {
    for (int const end = m + p.window; m < end; ++m) {
      for (int replica = 0; replica < p.replicas; ++replica) {
        for (int row = 0; row < p.task.rows; ++row) loss += p.learn(replica, m, row);
      }
    }
    for (auto& l : p.layers) l.step(std::stod(argv[8]));
  }
  std::printf("loss: first %.7g last %.7g\n", losses.front(), losses.back());
}
