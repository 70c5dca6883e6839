// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The trainer on CPUs, before and after the port.

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <future>
#include <string>
#include <vector>

#include "model.hpp"
#include "recipe.hpp"
#include "sparse_adamw.hpp"

namespace trainer {

//! Before: the mean of all ranks' gradients, clipping, and the trainer's own AdamW.
inline model train_dense(adamw_settings const& s) {
  model net;
  std::vector<float> m(parameters), v(parameters);
  float taken = 0;
  for (std::int64_t step = 0; step < steps; ++step) {
    std::vector<float> mean(parameters);
    for (int rank = 0; rank < ranks; ++rank) {
      forward_and_backward(net, step, rank, [&](std::size_t tensor, float const* gradient) {
        float* const sum = &mean[offset_of(tensor)];
        for (std::size_t i = 0; i < lengths[tensor % kinds]; ++i) sum[i] += gradient[i] / ranks;
      });
    }
    float square = 0;
    for (float const g : mean) square += g * g;
    if (!std::isfinite(square)) continue;
    ++taken;
    float const clip = std::fmin(1.0F, s.max_norm / std::sqrt(square)), lr = learning_rate(step);
    float const bias1 = 1 - std::pow(s.beta1, taken), bias2 = 1 - std::pow(s.beta2, taken);
    for (auto const& t : tensors_in(net.weights.data())) {
      auto const first = static_cast<std::size_t>(t.weights - net.weights.data());
      for (auto i = first; i < first + t.length; ++i) {
        float const g = clip * mean[i], decay = t.matrix ? s.weight_decay * net.weights[i] : 0;
        m[i] = s.beta1 * m[i] + (1 - s.beta1) * g;
        v[i] = s.beta2 * v[i] + (1 - s.beta2) * g * g;
        net.weights[i] -= lr * (m[i] / bias1 / (std::sqrt(v[i] / bias2) + s.epsilon) + decay);
      }
    }
  }
  return net;
}

struct rank_outcome {
  model net;
  step_result last;
  std::int64_t first_step;
};

//! After: one rank's loop. With a folder, it resumes from there and saves at the end.
inline rank_outcome train_rank(rank_link const& link, adamw_settings const& settings,
                               std::string const& folder, std::int64_t end) {
  model net;
  sparse_adamw optimizer(link, tensors_in(net.weights.data()), settings);
  auto const first = folder.empty() ? 0 : optimizer.load(folder);
  for (auto step = first; step < end; ++step) {
    forward_and_backward(net, step, link.rank, [&](std::size_t tensor, float const* gradient) {
      optimizer.add_gradient(tensor, gradient);
    });
    optimizer.finish_step(learning_rate(step));
  }
  if (!folder.empty() && first < end) optimizer.save(folder);
  optimizer.deliver();
  return {net, optimizer.result(), first};
}

//! A rank that throws destroys its optimizer, which makes the others throw too.
inline std::vector<rank_outcome> train_sparse(adamw_settings const& settings,
                                              std::string const& folder = {},
                                              std::int64_t end = steps) {
  auto const team = make_thread_team(ranks);
  std::vector<std::future<rank_outcome>> threads;
  threads.reserve(ranks);
  for (int rank = 0; rank < ranks; ++rank) {
    threads.push_back(
        std::async(std::launch::async, train_rank, rank_link{team, rank}, settings, folder, end));
  }
  std::vector<rank_outcome> outcomes;
  outcomes.reserve(ranks);
  for (auto& thread : threads) outcomes.push_back(thread.get());
  return outcomes;
}

}  // namespace trainer
