// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A trainer that waits only for its own stream, so that a delayed step runs beside its next one.

#include <algorithm>
#include <cstdint>
#include <limits>
#include <span>
#include <sstream>
#include <string>
#include <type_traits>
#include <vector>

#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.hpp>
#include <scape/optim/make_optimizer.hpp>

#include "bucket_rig.hpp"
#include "rank_data.hpp"

namespace scape::testing::delays {

template <class Ranks>
struct optimizer_on : std::type_identity<owning_optimizer<adamw, Ranks>> {};
template <class Within, class Between>
struct optimizer_on<hierarchy<Within, Between>>
    : std::type_identity<owning_hierarchical_optimizer<adamw, Within, Between>> {};

inline sparse_optimizer_options delayed(sparse_optimizer_options o, std::int64_t start = -1) {
  o.delay = 1;
  o.delay_start = start;
  return o;
}

//! Every argument differs from the last step's.
inline step_arguments arguments_at(std::int64_t t) {
  return {.lr = static_cast<float>(20 - t) / 2048,
          .weight_decay = static_cast<float>(t % 3) / 8,
          .gradient_divisor = static_cast<float>(1 + t % 2)};
}

//! Of a noisy quadratic.
inline std::vector<float> gradient_at(std::span<float const> weights, int rank, std::int64_t t) {
  return make_vector(std::ssize(weights), [&](std::int64_t j) {
    return weights[at(j)] + small_integer(7, rank, t, j, 1000) / 256;
  });
}

template <class Backend, class Ranks, class T = float>
struct trainer {
  bool by_tensor;
  float max_norm;
  typename Backend::place place;
  typename Backend::template vector<T> weights, gradient;
  typename optimizer_on<Ranks>::type opt;

  trainer(Ranks& ranks, layout const& l, sparse_optimizer_options const& o)
      : by_tensor(o.buckets > 0),
        max_norm(o.max_norm),
        weights(at(l.size())),
        gradient(weights),
        opt(ranks, l, o, place.with({})) {
    set_weights(initial_weights(l.size()));
  }

  [[nodiscard]] float max_norm_at(std::int64_t t) const {
    return t == 4 ? 0 : max_norm / static_cast<float>(1 + t % 2);
  }
  //! A step with the gradient at `where`. One element of it is a NaN on `nan_rank`.
  void step(std::span<float const> where, int nan_rank = -1, bool flush = false) {
    auto const t = opt.calls();
    auto values = gradient_at(where, opt.rank(), t);
    if (opt.rank() == nan_rank) values[0] = std::numeric_limits<float>::quiet_NaN();
    std::ranges::transform(values, gradient.begin(), [](float x) { return T(x); });
    auto arguments = arguments_at(t);
    arguments.flush = flush;
    opt.set_arguments(arguments);
    if constexpr (communicator<Ranks>) opt.set_max_norm(max_norm_at(t));
    enqueue();
    finish();
  }
  void step() { step(read()); }
  void enqueue() {
    if (!by_tensor) return void(opt.step(weights, gradient));
    auto const seed = static_cast<int>(opt.calls()) + opt.rank();
    buckets::add_tensors(opt, opt.context(), gradient, buckets::shuffled(opt.parameters(), seed));
    opt.finish_step(weights);
  }
  void deliver() {
    opt.deliver(weights);
    finish();
  }

  [[nodiscard]] std::vector<float> read() const {
    return make_vector(std::ssize(weights),
                       [&](auto j) { return static_cast<float>(weights[at(j)]); });
  }
  void set_weights(std::span<float const> values) {
    std::ranges::transform(values, weights.begin(), [](float x) { return T(x); });
  }
  [[nodiscard]] std::string saved() {
    std::ostringstream out;
    opt.save(out);
    return out.str();
  }
  void load(std::string const& state, std::span<float const> saved_weights) {
    std::istringstream in(state);
    opt.load(in);
    set_weights(saved_weights);
  }

  void finish() {
    if (by_tensor) opt.wait_for_weights(std::ssize(opt.parameters().spans()) - 1);
    detail::runtime<typename Backend::context>::finish("trainer", opt.context());
  }
};

}  // namespace scape::testing::delays
