// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A step of sparse optimizer-state sync as plain serial loops in double precision, for a float32
//! wire. It shares no code with the library. Which coordinates are sent is the caller's to say.
//! Spans that take updates are computed in float, and have the library's bits.

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/layout.hpp>
#include <scape/optim/options.hpp>

#include "rank_data.hpp"

namespace scape::testing {

struct reference_step {
  bool adamw;
  sparse_optimizer_options options;
  std::vector<parameter_span> spans;
  std::vector<std::vector<double>> residual;  //!< by rank
  std::vector<double> m, v, w;
  std::vector<double> tau;
  bool sparse;
  int steps = 0;
  double norm = 0;
  bool fused = true;  //!< The backend has a fused multiply-add.

  reference_step(bool with_second_moment, layout const& l, sparse_optimizer_options const& o,
                 std::span<float const> weights)
      : adamw(with_second_moment),
        options(o),
        spans(l.spans().begin(), l.spans().end()),
        residual(at(l.shards()), std::vector<double>(at(l.size()))),
        m(at(l.size())),
        v(m),
        w(weights.begin(), weights.end()),
        tau(at(l.size())),
        sparse(l.plan(o.density).total() < l.plan(1, 0).total()) {}

  void step(std::span<std::vector<float> const> gradients, std::span<char const> sent,
            step_arguments const& a) {
    auto const ranks = static_cast<double>(residual.size());
    double const b1 = options.beta1, divisor = a.gradient_divisor;
    ++steps;
    std::vector<double> u(w.size()), own_clip(residual.size(), 1);
    for (std::size_t i = 0; i < residual.size(); ++i) {
      auto const own = norm_of(gradients[i]) / divisor, most = options.max_norm * ranks;
      if (sparse && most > 0 && own > most) own_clip[i] = most / own;
    }
    double square = 0;
    for (std::size_t j = 0; j < w.size(); ++j) {
      if (span_of(j).policy == span_policy::frozen) continue;
      ++tau[j];
      if (span_of(j).input == span_input::update) continue;
      for (std::size_t i = 0; i < residual.size(); ++i) {
        residual[i][j] += (1 - b1) * own_clip[i] * double{gradients[i][j]} / divisor;
        if (sent[j] == 0) continue;
        u[j] += residual[i][j] / ranks;
        residual[i][j] = 0;
      }
      auto const mean = u[j] / ((1 - b1) * tau[j]);
      if (sent[j] != 0) square += tau[j] * mean * mean;
    }
    norm = std::sqrt(square);
    double const clip = options.max_norm > 0 ? std::min(1.0, options.max_norm / norm) : 1.0;
    for (std::size_t j = 0; j < w.size(); ++j) {
      if (span_of(j).policy == span_policy::frozen) continue;
      auto const& span = span_of(j);
      auto const group =
          a.groups.empty() ? group_arguments{a.lr, a.weight_decay} : a.groups[at(span.group)];
      auto const lr = group.lr * span.lr_scale, decay = group.weight_decay * span.decay_scale;
      if (span.input == span_input::update) {
        average_updates(j, gradients, sent[j] != 0, lr, decay);
      } else if (sent[j] != 0) {
        update(j, u[j] * clip, double{lr}, double{decay});
      }
      if (sent[j] != 0) tau[j] = 0;
    }
  }

 private:
  [[nodiscard]] double norm_of(std::span<float const> gradient) const {
    double square = 0;
    for (std::size_t j = 0; j < w.size(); ++j) {
      double const g = gradient[j];
      auto const& span = span_of(j);
      if (span.policy != span_policy::frozen && span.input == span_input::gradient) square += g * g;
    }
    return std::sqrt(square);
  }
  [[nodiscard]] parameter_span const& span_of(std::size_t j) const {
    return *std::ranges::find_if(spans, [&](parameter_span const& s) {
      return static_cast<std::int64_t>(j) < s.offset + s.length;
    });
  }
  [[nodiscard]] float multiply_add(float a, float b, double c) const {
    return fused ? std::fma(a, b, static_cast<float>(c)) : a * b + static_cast<float>(c);
  }
  //! Adds each rank's update to its residual. If the element is sent, the weight takes their mean.
  void average_updates(std::size_t j, std::span<std::vector<float> const> updates, bool is_sent,
                       float lr, float weight_decay) {
    constexpr float scale = 0x1p-10F;
    double const fresh = 1 - double{options.beta1};
    float sum = 0;
    for (std::size_t i = 0; i < residual.size(); ++i) {
      auto const e = multiply_add(static_cast<float>(fresh) * scale, updates[i][j], residual[i][j]);
      sum += e;
      residual[i][j] = is_sent ? 0 : e;
    }
    if (!is_sent) return;
    auto const mean = sum * static_cast<float>(1 / static_cast<double>(residual.size()));
    auto const decay = std::min(lr * weight_decay * static_cast<float>(tau[j]), 1.0F);
    w[j] = multiply_add(-lr / scale, mean * static_cast<float>(1 / fresh),
                        multiply_add(-decay, static_cast<float>(w[j]), w[j]));
  }
  void update(std::size_t j, double u, double lr, double weight_decay) {
    double const b1 = options.beta1, b2 = options.beta2, t = tau[j];
    double const c1 = 1 / (1 - std::pow(b1, steps)), c2 = 1 / (1 - std::pow(b2, steps));
    double const eps = options.epsilon;
    if (adamw) {
      auto const g = u / ((1 - b1) * t), decay = std::pow(b1, t);
      auto const variance = std::pow(g - m[j] * c1, 2) * (1 + decay) / 2, kept = std::pow(b2, t);
      v[j] = std::max(kept * v[j] + (1 - kept) * (g * g + (t - 1) * variance),
                      std::min(b2, 0.5) * v[j]);
      m[j] = decay * m[j] + (1 - decay) * g;
      auto const ahead = t == 1 ? 0 : 0.375;
      auto const next = (1 - ahead) * m[j] * c1 + ahead * g;
      w[j] -= lr * t * (next / (std::sqrt(v[j] * c2) + eps) + weight_decay * w[j]);
    } else {
      auto const g = u / ((1 - b1) * std::pow(std::min(t, 36.0), 0.25));
      auto const second = b2 * m[j] * m[j] + (1 - b2) * g * g;
      m[j] = b1 * m[j] + u;
      auto const next = t == 1 ? m[j] * c1 : b1 * m[j] * c1 + u;
      w[j] -= lr * (std::sqrt(t) * next / (std::sqrt(second * c2) + eps) + t * weight_decay * w[j]);
    }
  }
};

}  // namespace scape::testing
