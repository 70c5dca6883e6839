// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Weights and gradients as tables of tensors, against the flat vectors, on any backend with ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/backends.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/sweep.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::tensor_tables {

inline constexpr std::size_t padding = 3, unused = 5;  // of the tensors below

//! Whole windows, aligned and not; windows of several tensors; an empty tensor; frozen ones.
inline layout model_layout(int ranks, int block_length = 1) {
  std::vector<parameter_span> spans = {
      {.name = "aligned", .length = 1280},
      {.name = "bias", .length = 33, .policy = span_policy::always},
      {.name = "empty", .length = 0},
      {.name = "padding", .length = 50, .policy = span_policy::frozen},
      {.name = "odd", .length = 1101, .density = 0.3},
      {.name = "unused", .length = 1040},
      {.name = "fixed", .length = 7, .policy = span_policy::frozen},
      {.name = "scalar", .length = 1, .policy = span_policy::always}};
  std::int64_t n = 0;
  for (auto& span : spans) n = (span.offset = n) + span.length;
  return {n, ranks, spans, {.block_length = block_length}};
}

template <class Backend, class T>
using table_on = std::vector<typename Backend::template vector<T>>;

//! Each tensor in an allocation of its own.
template <class Backend, class T, class Flat>
table_on<Backend, T> split(layout const& l, Flat const& flat) {
  table_on<Backend, T> table;
  for (auto const& span : l.spans()) {
    table.emplace_back(flat.begin() + span.offset, flat.begin() + span.offset + span.length);
  }
  return table;
}

//! An empty tensor counts as zeros.
template <class Table>
std::vector<float> joined(layout const& l, Table const& table) {
  std::vector<float> flat(at(l.size()));
  for (std::size_t t = 0; t < table.size(); ++t) {
    std::ranges::transform(table[t], flat.begin() + l.spans()[t].offset,
                           [](auto x) { return static_cast<float>(x); });
  }
  return flat;
}

template <class Backend, class T>
typename Backend::template vector<T> rounded(std::vector<float> const& values) {
  typename Backend::template vector<T> result(values.size());
  std::ranges::transform(values, result.begin(), [](float x) { return static_cast<T>(x); });
  return result;
}

//! Two optimizers side by side. The second one's tensors move, and some are left out.
template <class Backend, class Rule, class Weight, class Gradient>
void check_against_flat(layout const& l, sparse_optimizer_options const& o) {
  if (!Backend::has_ranks(l.shards())) return;
  INFO(l.shards(), " ranks, density ", o.density, ", lag ", o.lag, ", ", wire_name(o.format));
  Backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<Backend, Rule> flat(comm, l, o), apart(comm, l, o);
    auto tensors = split<Backend, Weight>(l, rounded<Backend, Weight>(initial_weights(l.size())));
    tensors[padding].clear();
    auto weights = rounded<Backend, Weight>(joined(l, tensors));
    for (int t = 0; t < 5; ++t) {
      auto values = normal_gradient(9, comm.rank(), t, l.size());
      if (t == 2 && comm.rank() == 0) values.back() = std::numeric_limits<float>::quiet_NaN();
      auto gradients = split<Backend, Gradient>(l, rounded<Backend, Gradient>(values));
      if ((t + comm.rank()) % 2 == 1) gradients[unused].clear();
      auto const gradient = rounded<Backend, Gradient>(joined(l, gradients));
      if (t == 3) tensors = table_on<Backend, Weight>(tensors);

      flat.optimizer.step(flat.ctx, weights, gradient, {.lr = 0.05F});
      flat.optimizer.synchronize(flat.ctx);
      if (t == 4) {
        apart.optimizer.check(apart.ctx, tensors, gradients);
        apart.optimizer.reduce(apart.ctx, gradients);
        apart.optimizer.update(apart.ctx, tensors, gradients);
      } else {
        apart.optimizer.step(apart.ctx, tensors, gradients, {.lr = 0.05F});
      }
      apart.optimizer.synchronize(apart.ctx);
      auto const want = flat.optimizer.report(flat.ctx), got = apart.optimizer.report(apart.ctx);
      CHECK(got.skipped == (t == 2));
      CHECK(got.gradient_norm == want.gradient_norm);
      CHECK(same_bits(joined(l, tensors), joined(l, split<Backend, Weight>(l, weights))));
    }
    CHECK(apart.saved() == flat.saved());
    CHECK(static_cast<float>(tensors.back()[0]) !=
          static_cast<float>(static_cast<Weight>(initial_weights(l.size()).back())));
  });
}

template <class Backend, class Rule, class Weight, class Gradient>
void check_options() {
  sweep points;
  auto const check = [&](layout const& l, sparse_optimizer_options o) {
    o.master_weights = true;
    if (!points.skips()) check_against_flat<Backend, Rule, Weight, Gradient>(l, o);
  };
  check(model_layout(2), {.ramp_steps = 2, .max_norm = 1});
  check(model_layout(1), {.density = 1, .ramp_steps = 2, .format = wire::float32});
  check(model_layout(3), {.ramp_steps = 0, .max_norm = 1, .format = wire::float8, .lag = 0});
  check(model_layout(2, 8), {.ramp_steps = 0, .format = wire::bfloat16, .lag = 2});
  check(model_layout(2, 16), {.ramp_steps = 0, .lag = 0});
  check(model_layout(4), {.ramp_steps = 0, .max_norm = 1, .chunks = 2});
}

TEST_CASE_TEMPLATE("tables of 16-bit weights and float gradients give the flat vectors' bits",
                   Backend, COMMUNICATORS) {
  check_options<Backend, adams, bfloat16, float>();
}

TEST_CASE_TEMPLATE("a wrong table is refused by name and changes nothing", Backend, COMMUNICATORS) {
  Backend::ranks(1, [](auto& comm) {
    auto const l = model_layout(1);
    optimizer_rig<Backend, adams> r(comm, l, {.ramp_steps = 0});
    auto tensors = split<Backend, bfloat16>(l, rounded<Backend, bfloat16>(r.current_weights()));
    auto const gradients = split<Backend, float>(l, normal_gradient(9, 0, 0, l.size()));
    using weight_table = std::vector<std::span<bfloat16>>;
    using gradient_table = std::vector<std::span<float const>>;
    weight_table const weights(tensors.begin(), tensors.end());
    gradient_table const gradient(gradients.begin(), gradients.end());
    r.optimizer.step(r.ctx, weights, gradient);
    auto const state = r.saved();
    auto const before = joined(l, tensors);
    auto const refused = [&](auto const& change, std::string const& text) {
      auto w = weights;
      auto g = gradient;
      change(w, g);
      auto const step = [&] { r.optimizer.step(r.ctx, w, g, {.lr = 1}); };
      return rejects(step, {text}) && rejects(step, {text});
    };
    CHECK(refused([](auto& w, auto&) { w.pop_back(); }, "weight tensors is 7, expected 8"));
    CHECK(refused([](auto&, auto& g) { g.emplace_back(); }, "gradient tensors is 9, expected 8"));
    CHECK(refused([](auto& w, auto&) { w[1] = {}; },
                  "tensor 1 ('bias') of the weights has 0 elements, expected 33"));
    CHECK(refused([](auto&, auto& g) { g[4] = g[4].first(1100); },
                  "('odd') of the gradient has 1100 elements, expected 1101 or none"));
    CHECK(refused([](auto& w, auto&) { w[7] = w[0].last(1); },
                  "tensor 0 ('aligned') and tensor 7 ('scalar') of the weights overlap"));
    CHECK(r.saved() == state);
    CHECK(same_bits(joined(l, tensors), before));
    r.optimizer.step(r.ctx, weights, gradient);
    CHECK(r.steps() == 2);
  });
}

TEST_CASE_TEMPLATE("a checkpoint of a table loads into a flat vector, and back", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  temporary_folder const place;
  auto const l = model_layout(2);
  auto tensors = split<Backend, float>(l, initial_weights(l.size()));
  tensors[padding].clear();
  auto const want = joined(l, tensors);
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, {.ramp_steps = 0});
    checkpoint_directory folder(place.path);
    folder.save(r.ctx, r.optimizer, tensors);
    std::ranges::fill(r.weights, 7.0F);
    CHECK(folder.load(r.ctx, r.optimizer, r.weights).has_value());
    CHECK(same_bits(r.weights, want));
    folder.save(r.ctx, r.optimizer, r.weights);
  });
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, model_layout(1), {.ramp_steps = 0});
    for (auto& tensor : tensors) std::ranges::fill(tensor, 7.0F);
    CHECK(checkpoint_directory(place.path).load(r.ctx, r.optimizer, tensors).has_value());
    CHECK(same_bits(joined(l, tensors), want));
  });
}

}  // namespace scape::testing::tensor_tables
