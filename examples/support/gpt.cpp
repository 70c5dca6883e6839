// SPDX-License-Identifier: Apache-2.0
#include <cmath>
#include <numbers>
#include <utility>

#include "support/gpt_model.hpp"

namespace support {

std::vector<tensor> parameter_tensors(gpt_shape const& s) {
  std::vector<tensor> tensors;
  auto const add = [&](std::string name, std::int64_t rows, std::int64_t columns) {
    auto const offset = tensors.empty() ? 0 : tensors.back().offset + tensors.back().length();
    tensors.push_back({std::move(name), offset, rows, columns});
  };
  auto const w = s.width;
  add("token_embedding", vocabulary, w);
  add("position_embedding", s.context, w);
  for (std::int64_t i = 0; i < s.layers; ++i) {
    auto const block = "block" + std::to_string(i) + ".";
    add(block + "attention_norm.gain", 1, w);
    add(block + "attention_norm.bias", 1, w);
    add(block + "qkv.weight", w, 3 * w);
    add(block + "qkv.bias", 1, 3 * w);
    add(block + "projection.weight", w, w);
    add(block + "projection.bias", 1, w);
    add(block + "mlp_norm.gain", 1, w);
    add(block + "mlp_norm.bias", 1, w);
    add(block + "expand.weight", w, 4 * w);
    add(block + "expand.bias", 1, 4 * w);
    add(block + "contract.weight", 4 * w, w);
    add(block + "contract.bias", 1, w);
  }
  add("final_norm.gain", 1, w);
  add("final_norm.bias", 1, w);
  if (!s.tied) add("head.weight", vocabulary, w);
  return tensors;
}

std::int64_t parameter_count(gpt_shape const& s) {
  auto const last = parameter_tensors(s).back();
  return last.offset + last.length();
}

parameter_range parameters_of(gpt_shape const& s, layer_range const& layers) {
  auto const tensors = parameter_tensors(s);
  auto const begin = [&](std::int64_t layer) {
    if (layer == s.layers + 2) return parameter_count(s);
    return layer == 0 ? 0 : tensors[tensors_before(layer)].offset;
  };
  return {begin(layers.begin), begin(layers.end)};
}

scape::layout layout_of(gpt_shape const& shape, parameter_range const& range, int ranks,
                        double density, scape::topk_scope scope, int block_length) {
  std::vector<scape::parameter_span> spans;
  for (auto const& t : parameter_tensors(shape)) {
    if (t.offset < range.begin || t.offset >= range.end) continue;
    auto const policy = t.rows == 1 ? scape::span_policy::always : scape::span_policy::sparse;
    spans.push_back(
        {.name = t.name, .offset = t.offset - range.begin, .length = t.length(), .policy = policy});
    spans.back().columns = t.rows == 1 ? 1 : t.length() / t.rows;
    spans.back().transposed = t.name.starts_with("block");
  }
  scape::layout_options options{.scope = scope, .block_length = block_length};
  if (density < 1) options.balance = density;  // dense messages are equally long anyway
  return scape::layout(range.end - range.begin, ranks, std::move(spans), options);
}

double learning_rate(double peak, double warmup, std::int64_t step, std::int64_t steps) {
  double const at = static_cast<double>(step), all = static_cast<double>(steps);
  if (at < warmup * all) return peak * std::min(1.0, (at + 1) / (warmup * all));
  double const progress = (at - warmup * all) / (all - warmup * all);
  return peak * (0.55 + 0.45 * std::cos(std::numbers::pi * progress));
}

floats initial_parameters(gpt_shape const& s, std::uint64_t seed) {
  floats parameters(static_cast<std::size_t>(parameter_count(s)));
  double const output_scale = 1.0 / std::sqrt(2.0 * static_cast<double>(s.layers));
  for (auto const& t : parameter_tensors(s)) {
    bool const gain = t.name.ends_with(".gain"), bias = t.name.ends_with(".bias");
    bool const output =
        t.name.ends_with("projection.weight") || t.name.ends_with("contract.weight");
    for (auto i = t.offset; i < t.offset + t.length() && !bias; ++i) {
      auto const counter = 2 * static_cast<std::uint64_t>(i);
      double const radius = std::sqrt(-2.0 * std::log(1.0 - uniform(seed, counter)));
      double const angle = 2.0 * std::numbers::pi * uniform(seed, counter + 1);
      double const normal = 0.02 * (output ? output_scale : 1.0) * radius * std::cos(angle);
      parameters[static_cast<std::size_t>(i)] = gain ? 1.0F : static_cast<float>(normal);
    }
  }
  return parameters;
}

template class gpt<float>;

}  // namespace support
