// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks a list of scape_tensor, and gives each layer of each tensor a span of the layout.

#include <scape/scape.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/status.hpp>
#include <scape/detail/c/structs.hpp>

namespace scape::detail::c {

//! What the optimizer remembers of a scape_tensor.
struct stacked_tensor {
  std::string name;
  std::size_t layer_length;
  std::size_t layer_bytes;
  std::vector<std::size_t> spans = {};  //!< The index of each layer's span.
};

[[nodiscard]] inline std::vector<scape_tensor> read_tensors(caller op, scape_tensor const* given,
                                                            std::size_t count) {
  scape_tensor const defaults = SCAPE_TENSOR(nullptr, nullptr, 1, 1, 1);
  return read_structs(op, required(op, given, "tensors"), count, "tensor", defaults);
}

//! Throws argument_error if one of the values, in host or device memory, is not `valid`. Every rank
//! reads all of them, so that all ranks refuse alike.
template <class Context>
void expect_values(caller op, std::span<float const> values, bool (*valid)(float),
                   std::string const& complaint) {
  std::vector<float> piece;
  for (; !values.empty(); values = values.subspan(piece.size())) {
    piece.resize(std::min(values.size(), std::size_t{1} << 20));
    runtime<Context>::copy(op, piece.data(), values.data(), piece.size() * sizeof(float));
    expect(std::ranges::all_of(piece, valid), op, complaint);
  }
}

template <class Context>
void expect_moments(caller op, scape_tensor const& t, std::string const& label,
                    scape_settings const& settings) {
  expect(settings.adamw_steps == 0 || !t.takes_updates, op,
         label + " takes updates, so its run cannot continue AdamW's; leave adamw_steps at 0");
  if (settings.adamw_steps == 0) {
    expect(!t.first_moment && !t.second_moment && !t.master_weights, op,
           label + " has AdamW's state, but adamw_steps is 0; set it to the steps that AdamW took");
    return;
  }
  expect(t.first_moment && t.second_moment, op,
         "adamw_steps is set, but first_moment or second_moment of " + label + " is NULL");
  auto const length = t.layers * t.rows * t.columns;
  auto const finite = [](float x) { return is_finite(x); };
  auto const square = [](float x) { return is_finite(x) && x >= 0; };
  expect_values<Context>(op, {t.first_moment, length}, finite,
                         "first_moment of " + label + " has an Inf or a NaN");
  expect_values<Context>(op, {t.second_moment, length}, square,
                         "second_moment of " + label + " has an Inf, a NaN or a negative value");
  if (t.master_weights == nullptr) return;
  expect(settings.dtype == SCAPE_BFLOAT16, op,
         label + " has master_weights, which need the dtype SCAPE_BFLOAT16");
  expect_values<Context>(op, {t.master_weights, length}, finite,
                         "master_weights of " + label + " has an Inf or a NaN");
}

//! The limits catch negative and uninitialized dimensions, and keep their product from overflowing.
inline void expect_shape(caller op, scape_tensor const& t, std::string const& label) {
  constexpr std::size_t most_layers = std::size_t{1} << 20, most_elements = std::size_t{1} << 40;
  expect(t.layers > 0 && t.rows > 0 && t.columns > 0 && t.layers <= most_layers &&
             t.columns <= most_elements / t.layers / t.rows,
         op,
         concat({label, " has the shape (", std::to_string(t.layers), ", ", std::to_string(t.rows),
                 ", ", std::to_string(t.columns),
                 "), expected 1 to 2^20 layers and 1 to 2^40 elements"}));
}

//! Overlapping weights are the usual sign of a wrong shape or dtype.
inline void expect_no_overlap(caller op, std::vector<named_buffer> weights) {
  std::ranges::sort(weights, {}, &named_buffer::begin);
  for (std::size_t i = 1; i < weights.size(); ++i) {
    expect(weights[i - 1].end <= weights[i].begin, op,
           concat({"the weights of '", weights[i - 1].name, "' and '", weights[i].name,
                   "' overlap; check their shapes and the dtype, and list tied weights once"}));
  }
}

//! Throws argument_error for an invalid list. The results have no spans yet.
template <class Context>
[[nodiscard]] std::vector<stacked_tensor> check_tensors(caller op, Context const& ctx,
                                                        std::span<scape_tensor const> tensors,
                                                        scape_settings const& settings) {
  expect(!tensors.empty(), op, "count is 0, expected at least one tensor");
  auto const element_bytes = settings.dtype == SCAPE_BFLOAT16 ? sizeof(bfloat16) : sizeof(float);
  std::vector<stacked_tensor> stacks;
  stacks.reserve(tensors.size());  // `weights` refers to their names.
  std::vector<named_buffer> weights;
  for (auto const& t : tensors) {
    auto const index = std::to_string(stacks.size());
    std::string const name = t.name != nullptr ? t.name : index, label = "tensor '" + name + "'";
    expect_shape(op, t, label);
    stacks.push_back({name, t.rows * t.columns, t.rows * t.columns * element_bytes});
    auto const field = "`weights` of " + label;
    std::span const bytes(static_cast<std::byte*>(required(op, t.weights, field)),
                          t.layers * stacks.back().layer_bytes);
    runtime<Context>::expect_reachable(op, ctx, {{field, bytes}});
    weights.emplace_back(stacks.back().name, bytes);
  }
  expect_no_overlap(op, weights);
  for (std::size_t i = 0; i < tensors.size(); ++i)
    expect_moments<Context>(op, tensors[i], "tensor '" + stacks[i].name + "'", settings);
  return stacks;
}

inline void append_next_layer(description& model, scape_tensor const& t, stacked_tensor& stack) {
  auto const layer = stack.spans.size();
  auto const of_layer = [&](float const* all) {
    return all == nullptr ? nullptr : all + layer * stack.layer_length;
  };
  bool const matrix = t.rows > 1 && t.columns > 1, damped = matrix && !t.undamped;
  bool const decays = t.decay_scale != 0;  // A group without decay is cheaper than a scale of 0.
  stack.spans.push_back(model.spans.size());
  model.append({.name = t.layers == 1 ? stack.name : stack.name + "." + std::to_string(layer),
                .length = static_cast<std::int64_t>(stack.layer_length),
                .policy = matrix ? span_policy::sparse : span_policy::always,
                .group = decays ? description::decayed_group : description::undecayed_group,
                .lr_scale = t.lr_scale,
                .decay_scale = decays ? t.decay_scale : 1,
                .columns = damped ? static_cast<std::int64_t>(t.columns) : 1,
                .transposed = damped && t.transposed,
                .input = t.takes_updates ? span_input::update : span_input::gradient},
               static_cast<std::byte*>(t.weights) + layer * stack.layer_bytes,
               {of_layer(t.first_moment), of_layer(t.second_moment), of_layer(t.master_weights)});
}

//! Appends the spans in the order of the forward pass: consecutive tensors with equally many layers
//! are interleaved. Otherwise every bucket would have to wait for the gradient of layer 0.
inline void append_spans(description& model, std::span<scape_tensor const> tensors,
                         std::span<stacked_tensor> stacks) {
  for (std::size_t begin = 0, end = 0; begin < tensors.size(); begin = end) {
    auto const layers = tensors[begin].layers;
    while (end < tensors.size() && tensors[end].layers == layers) ++end;
    for (std::size_t layer = 0; layer < layers; ++layer)
      for (auto t = begin; t < end; ++t) append_next_layer(model, tensors[t], stacks[t]);
  }
}

}  // namespace scape::detail::c
