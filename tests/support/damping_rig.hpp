// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A model of matrices, gradients with sharp directions, and their serial damping.

#include <algorithm>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include <scape/direction_damping.hpp>

#include "delay_rig.hpp"
#include "reference_damping.hpp"

namespace scape::testing::damping {

inline layout end_to_end(std::vector<parameter_span> spans, int ranks, int block_length = 1) {
  std::int64_t n = 0;
  for (auto& span : spans) n = (span.offset = n) + span.length;
  return {n, ranks, spans, {.block_length = block_length}};
}

//! Buckets and node parts cut its rows.
inline layout matrix_layout(int ranks, int block_length = 1) {
  return end_to_end({{.name = "tall", .length = 1400, .columns = 20},
                     {.name = "bias", .length = 33, .policy = span_policy::always},
                     {.name = "frozen", .length = 64, .policy = span_policy::frozen, .columns = 8},
                     {.name = "narrow", .length = 150, .columns = 3},
                     {.name = "empty"},
                     {.name = "odd", .length = 481, .density = 0.3, .columns = 37},
                     {.name = "head", .length = 1088, .columns = 32}},
                    ranks, block_length);
}

//! It has a stack, a transposed matrix, and a matrix that only decays.
inline layout varied_layout(int ranks) {
  return end_to_end(
      {{.name = "stack", .length = 1200, .columns = 20, .rows = 30},
       {.name = "bias", .length = 33, .policy = span_policy::always},
       {.name = "frozen", .length = 64, .policy = span_policy::frozen, .columns = 8},
       {.name = "transposed", .length = 1088, .columns = 32, .transposed = true},
       {.name = "narrow", .length = 150, .columns = 3},
       {.name = "empty"},
       {.name = "odd", .length = 481, .density = 0.3, .decay_scale = 2, .columns = 37},
       {.name = "flat", .length = 200, .columns = 100}},
      ranks);
}

//! Spans that take updates, of each policy, alternate with spans that take gradients. The first
//! element is an update.
inline layout update_layout(int ranks, int block_length = 1) {
  constexpr auto update = span_input::update;
  return end_to_end(
      {{.name = "query", .length = 900, .columns = 30, .input = update},
       {.name = "bias", .length = 33, .policy = span_policy::always},
       {.name = "gain", .length = 21, .policy = span_policy::always, .input = update},
       {.name = "table", .length = 640, .columns = 20},
       {.name = "frozen", .length = 47, .policy = span_policy::frozen, .input = update},
       {.name = "empty"},
       {.name = "shapeless", .length = 701, .lr_scale = 0.5F, .decay_scale = 4, .input = update},
       {.name = "head", .length = 481, .columns = 37},
       {.name = "odd", .length = 150, .density = 0.3, .columns = 10, .input = update}},
      ranks, block_length);
}

//! Noise, and in each matrix a direction that is 8 times as large. No element is 0, which could be
//! taken for a masked one.
inline std::vector<float> sharp_gradient(layout const& l, int node, std::int64_t t) {
  std::vector<float> g;
  for (auto const& span : l.spans()) {
    auto const n = std::max<std::int64_t>(span.columns, 1);
    for (std::int64_t j = 0; j < span.length; ++j) {
      auto const along = small_integer(1, node, t, j / n, 8) * small_integer(2, 0, 0, j % n, 14);
      auto const sum = along + small_integer(3, node, t, span.offset + j, 8);
      g.push_back((sum == 0 ? 1 : sum) / 128);
    }
  }
  return g;
}

//! sharp_gradient() with a part that keeps its course, which makes the boosts grow. A few
//! elements are 0 by chance.
inline std::vector<float> drifting_gradient(layout const& l, int node, std::int64_t t) {
  auto g = sharp_gradient(l, node, t);
  std::ranges::transform(g, sharp_gradient(l, 0, 0), g.begin(), std::plus{});
  return g;
}

//! Returns a span for each trained matrix, also for those of a stack.
inline std::vector<parameter_span> single_matrices(layout const& l) {
  std::vector<parameter_span> result;
  for (auto span : l.spans()) {
    if (span.columns == 0 || span.policy == span_policy::frozen) continue;
    if (span.input == span_input::update) continue;
    auto const end = span.offset + span.length;
    if (span.rows > 0) span.length = span.rows * span.columns;
    for (; span.offset < end; span.offset += span.length) result.push_back(span);
  }
  return result;
}

//! Of a whole job, whose gradients are sharp_gradient() of each node.
struct serial_damping {
  std::vector<reference_matrix> matrices;
  std::vector<int> observers;
  std::vector<parameter_span> spans;  //!< Each matrix's span.

  //! Adds the matrices within the runs of one node part.
  template <class Backend>
  void add_part(layout const& l, std::vector<index_range> const& runs, int nodes,
                std::int64_t most) {
    std::vector<std::size_t> bytes(at(nodes));
    for (auto const& run : runs) {
      for (auto const& span : single_matrices(l)) {
        auto begin = span.offset;
        while (begin < run.begin) begin += span.columns;
        auto const rows = (std::min(span.offset + span.length, run.end) - begin) / span.columns;
        auto const directions = std::min({rows / 4, span.columns / 4, most});
        if (directions <= 0) continue;
        matrices.emplace_back(at(begin), at(span.transposed ? span.columns : rows),
                              at(span.transposed ? rows : span.columns), at(directions),
                              Backend::cuda || detail::has_fused_multiply_add, span.transposed);
        spans.push_back(span);
        auto const fewest = std::ranges::min_element(bytes);
        *fewest += matrices.back().message_bytes();
        observers.push_back(static_cast<int>(fewest - bytes.begin()));
      }
    }
  }

  void observe(layout const& l, std::int64_t t, float scale,
               decltype(&sharp_gradient) gradient = sharp_gradient) {
    for (std::size_t i = 0; auto& m : matrices) m.observe(gradient(l, observers[i++], t), scale);
  }
  //! Adapts the boosts. Call it before updated().
  void follow(std::span<float const> after, std::span<float const> before,
              std::span<group_arguments const> groups) {
    for (auto span = spans.begin(); auto& m : matrices) {
      m.follow(after, before, groups[at(span->group)].lr * span->lr_scale);
      ++span;
    }
  }
  [[nodiscard]] std::vector<float> boosts() const {
    std::vector<float> result(matrices.size());
    std::ranges::transform(matrices, result.begin(), &reference_matrix::boost);
    return result;
  }
  void refresh() { std::ranges::for_each(matrices, &reference_matrix::refresh); }
  //! Adopts the bases in step t of a run with a sparsity warm-up of `ramp_steps`.
  void adopt(std::int64_t t = 0, std::int64_t ramp_steps = 0) {
    auto const end = std::min<std::int64_t>(ramp_steps, 64) - 4;
    auto const strength = t >= end ? 256 : (256 * t * t + end * end - 1) / (end * end);
    for (auto& m : matrices) m.adopt(static_cast<int>(strength));
  }
  [[nodiscard]] std::vector<float> damped(std::vector<float> x, std::span<float const> before = {},
                                          bool is_update = false) const {
    for (auto const& m : matrices) m.damp(x, before, is_update);
    return x;
  }
  //! Damps an optimizer's update, and decays the matrices.
  [[nodiscard]] std::vector<float> updated(layout const& l, std::vector<float> const& after,
                                           std::span<float const> before, float decay) const {
    auto x = damped(after, before, true);
    for (auto const& span : l.spans()) {
      if (span.columns < 4 || span.policy == span_policy::frozen) continue;
      if (span.input == span_input::update) continue;
      for (auto& w : std::span(x).subspan(at(span.offset), at(span.length)))
        w *= 1 - decay * span.lr_scale * span.decay_scale;
    }
    return x;
  }
};

//! A direction_damping whose calls take and return floats on the host.
template <class Backend, class C, class T = float>
struct damping_rig {
  C& comm;
  typename Backend::buffer storage;
  typename Backend::place place;
  typename Backend::context ctx = place.with({});
  typename Backend::template vector<T> values;
  direction_damping<C> damper;

  damping_rig(C& ranks, layout const& l, int directions)
      : comm(ranks),
        storage(direction_damping<C>::storage_bytes(l, directions)),
        values(at(l.size())),
        damper(l, comm.rank(), directions, storage.bytes()) {}

  void learn(std::vector<float> const& gradient, float scale = 1, std::int64_t step = 0,
             std::int64_t ramp_steps = 0) {
    damper.observe(ctx, put(gradient), scale);
    damper.refresh(ctx, comm);
    damper.adopt(ctx, step, ramp_steps);
    finish();
  }
  std::vector<float> damped(std::vector<float> const& x, std::int64_t step = 0) {
    damper.damp(ctx, put(x), step);
    return read();
  }
  std::vector<float> changed(std::vector<float> const& before, std::vector<float> const& after) {
    damper.begin_change(ctx, put(before));
    finish();
    damper.damp_change(ctx, put(after), 0);
    return read();
  }
  std::vector<float> updated(std::vector<float> const& before, std::vector<float> const& after,
                             group_arguments const& group) {
    decltype(values) const copy(before.begin(), before.end());
    damper.damp_change(ctx, put(after), 0, {&group, 1}, copy);
    return read();
  }
  std::vector<float> boosted(std::vector<float> const& before, std::vector<float> const& after,
                             group_arguments const& group) {
    damper.begin_change(ctx, put(before), {&group, 1});
    finish();
    return updated(before, after, group);
  }

 private:
  void finish() { detail::runtime<typename Backend::context>::finish("damping_rig", ctx); }
  std::span<T> put(std::vector<float> const& x) {
    std::ranges::transform(x, values.begin(), [](float each) { return T(each); });
    return values;
  }
  std::vector<float> read() {
    finish();
    return make_vector(std::ssize(values),
                       [&](auto j) { return static_cast<float>(values[at(j)]); });
  }
};

//! Gives an undamped delays::trainer with the options `o` the update rule of a damped one.
template <class Backend, class Trainer>
void use_damped_rule(Trainer& r, sparse_optimizer_options const& o) {
  rule_scalars const rule(o.beta1, o.beta2, o.epsilon, true);
  detail::runtime<typename Backend::context>::copy(
      "use_damped_rule", &detail::internals::part_state(r.opt).arrays.state->scalars, &rule,
      sizeof(rule));
}

//! One step of a delays::trainer with this gradient.
template <class Trainer>
void step_with(Trainer& r, std::vector<float> const& gradient, step_arguments const& arguments) {
  using T = typename decltype(r.gradient)::value_type;
  std::ranges::transform(gradient, r.gradient.begin(), [](float x) { return T(x); });
  r.opt.set_arguments(arguments);
  r.enqueue();
  r.finish();
}
template <class Trainer>
void step_with(Trainer& r, std::vector<float> const& gradient) {
  step_with(r, gradient, delays::arguments_at(r.opt.calls()));
}
//! Takes `count` steps with sharp_gradient() at the rate `lr`.
template <class Trainer>
void steps_at(Trainer& r, int count, float lr) {
  for (int t = 0; t < count; ++t) {
    auto const step = static_cast<int>(r.opt.calls());
    step_with(r, sharp_gradient(r.opt.parameters(), r.opt.rank(), step), {.lr = lr});
  }
}

}  // namespace scape::testing::damping
