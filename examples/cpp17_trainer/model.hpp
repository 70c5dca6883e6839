// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A residual MLP in llm.c's style: one flat array holds each kind of tensor for all layers, so a
//! layer is four disjoint ranges of it.

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <random>
#include <string>
#include <vector>

#include "sparse_adamw.hpp"

#ifndef __clang_analyzer__  // the linter parses every file as C++20
static_assert(__cplusplus == 201703L, "the trainer is C++17; only sparse_adamw.cpp is C++20");
#endif

namespace trainer {

constexpr std::size_t layers = 3, width = 16, hidden = 64, batch = 8;

//! Tensor number kinds * layer + kind follows the forward pass.
enum kind : unsigned char { w1, b1, w2, b2, kinds };
constexpr std::array<std::size_t, kinds> lengths = {hidden * width, hidden, width* hidden, width};
constexpr std::size_t parameters = layers * (2 * hidden * width + hidden + width);
constexpr std::size_t longest_tensor = hidden * width;

constexpr std::size_t offset_of(std::size_t tensor) {
  std::size_t offset = tensor / kinds * lengths[tensor % kinds];
  for (std::size_t k = 0; k < tensor % kinds; ++k) offset += layers * lengths[k];
  return offset;
}

inline std::vector<tensor> tensors_in(float* weights) {
  constexpr std::array<char const*, kinds> names = {".w1", ".b1", ".w2", ".b2"};
  constexpr std::array<std::size_t, kinds> columns = {width, 0, hidden, 0};
  std::vector<tensor> all;
  for (std::size_t t = 0; t < layers * kinds; ++t) {
    auto const k = t % kinds;
    all.push_back({std::to_string(t / kinds) + names[k], weights + offset_of(t), lengths[k],
                   k == w1 || k == w2, columns[k]});
  }
  return all;
}

class model {
 public:
  std::vector<float> weights = random_values(parameters, 0, 0.1F);

  //! The loss on the batch of this seed, whose targets are multiplied by `scale`.
  float forward(unsigned seed, float scale = 1) {
    x_[0] = random_values(batch * width, seed, 1);
    for (std::size_t l = 0; l < layers; ++l) {
      h_[l].assign(batch * hidden, 0);
      add_linear(kinds * l + w1, x_[l], h_[l]);
      for (auto& h : h_[l]) h = std::tanh(h);
      x_[l + 1] = x_[l];
      add_linear(kinds * l + w2, h_[l], x_[l + 1]);
    }
    float loss = 0;
    for (std::size_t i = 0; i < dx_.size(); ++i) {
      auto const error = x_[layers][i] - scale * std::sin(x_[0][i ^ 1]);
      loss += error * error / (batch * width);
      dx_[i] = 2 * error / (batch * width);
    }
    return loss;
  }

  //! Calls ready(tensor, gradient) from the last tensor to the first, always with the same buffer.
  template <class Ready>
  void backward(Ready const& ready) {
    for (std::size_t l = layers; l-- > 0;) {
      std::vector<float> dh(batch * hidden);
      linear_backward(kinds * l + w2, h_[l], dx_, dh, ready);
      for (std::size_t i = 0; i < dh.size(); ++i) dh[i] *= 1 - h_[l][i] * h_[l][i];
      linear_backward(kinds * l + w1, x_[l], dh, dx_, ready);
    }
  }

 private:
  using rows = std::vector<float>;

  static rows random_values(std::size_t count, unsigned seed, float bound) {
    std::mt19937 random(seed);
    rows values(count);
    for (auto& value : values) value = bound * (static_cast<float>(random() % 2001) / 1000 - 1);
    return values;
  }

  //! The bias is the tensor after `matrix`.
  void add_linear(std::size_t matrix, rows const& in, rows& out) const {
    auto const m = out.size() / batch, n = in.size() / batch;
    float const *w = &weights[offset_of(matrix)], *bias = &weights[offset_of(matrix + 1)];
    for (std::size_t o = 0; o < out.size(); ++o) {
      float const *row = w + o % m * n, *x = &in[o / m * n];
      float sum = bias[o % m];
      for (std::size_t i = 0; i < n; ++i) sum += row[i] * x[i];
      out[o] += sum;
    }
  }

  template <class Ready>
  void linear_backward(std::size_t matrix, rows const& in, rows const& dout, rows& din,
                       Ready const& ready) {
    auto const m = dout.size() / batch, n = in.size() / batch;
    float* const gradient = gradient_.data();
    std::fill_n(gradient, m, 0.0F);
    for (std::size_t o = 0; o < dout.size(); ++o) gradient[o % m] += dout[o];
    ready(matrix + 1, gradient);

    float const* const w = &weights[offset_of(matrix)];
    std::fill_n(gradient, m * n, 0.0F);
    for (std::size_t o = 0; o < dout.size(); ++o) {
      auto const row = o % m * n, x = o / m * n;
      for (std::size_t i = 0; i < n; ++i) {
        gradient[row + i] += dout[o] * in[x + i];
        din[x + i] += dout[o] * w[row + i];
      }
    }
    ready(matrix, gradient);
  }

  std::array<rows, layers + 1> x_;
  std::array<rows, layers> h_;
  rows dx_ = rows(batch * width), gradient_ = rows(longest_tensor);
};

}  // namespace trainer
