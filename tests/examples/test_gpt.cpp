// SPDX-License-Identifier: Apache-2.0

//! @file
//! What the examples share: the GPT and its gradients, corpus and batches, charts.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <vector>

#include "support/chart.hpp"
#include "support/files.hpp"
#include "support/gpt_model.hpp"
#include "support/temporary_folder.hpp"

namespace {

using namespace support;

batch random_batch(std::int64_t rows, std::int64_t context, std::uint64_t seed) {
  batch b(rows, context);
  for (std::size_t i = 0; i < b.inputs.size(); ++i) {
    b.inputs[i] = static_cast<std::uint8_t>(mix(seed + 2 * i));
    b.targets[i] = static_cast<std::uint8_t>(mix(seed + 2 * i + 1));
  }
  return b;
}

// Away from the initial values, where biases and attention scores are all but 0.
template <class T>
std::vector<T, aligned_allocator<T>> test_parameters(gpt_shape const& shape) {
  auto const initial = initial_parameters(shape, 3);
  std::vector<T, aligned_allocator<T>> parameters(initial.begin(), initial.end());
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    parameters[i] = (parameters[i] == T(1) ? 1 : 5) * parameters[i] + T(0.2 * uniform(9, i) - 0.1);
  }
  return parameters;
}

}  // namespace

TEST_CASE("gradients agree with central differences") {
  for (bool const tied : {true, false}) {
    gpt_shape const shape{.layers = 2, .width = 8, .heads = 2, .context = 5, .tied = tied};
    auto parameters = test_parameters<double>(shape);
    auto const b = random_batch(2, shape.context, 1);
    gpt<double> model(shape, 2);
    auto gradient = parameters;
    model.forward(parameters, b);
    model.backward(parameters, b, gradient);

    std::int64_t end = 0;
    for (auto const& t : parameter_tensors(shape)) {
      CAPTURE(t.name);
      CHECK(t.offset == end);
      end += t.length();
      double largest = 0, error = 0;
      for (std::int64_t k = 0; k < std::min<std::int64_t>(t.length(), 24); ++k) {
        // Token embeddings: rows of bytes that occur, and some that do not.
        auto const i = static_cast<std::size_t>(
            t.offset + (t.name == "token_embedding" && k < 16
                            ? b.inputs[static_cast<std::size_t>(k) % 4] * shape.width + k % 8
                            : k * t.length() / std::min<std::int64_t>(t.length(), 24)));
        double const kept = parameters[i], h = 1e-5;
        parameters[i] = kept + h;
        double const above = model.forward(parameters, b);
        parameters[i] = kept - h;
        double const below = model.forward(parameters, b);
        parameters[i] = kept;
        largest = std::max(largest, std::abs(gradient[i]));
        error = std::max(error, std::abs(gradient[i] - (above - below) / (2 * h)));
      }
      CHECK(largest > 1e-4);
      CHECK(error < 1e-7 * largest + 1e-9);
    }
    CHECK(end == parameter_count(shape));
  }
  CHECK(parameter_count(gpt_shape{}) == 120576);
}

TEST_CASE("a model in parts is the whole model, bit for bit, with several batches under way") {
  gpt_shape const shape{.layers = 2, .width = 16, .heads = 2, .context = 6, .tied = false};
  auto const parameters = test_parameters<float>(shape);
  std::vector<gpt<float>> parts;
  std::vector<floats> part_parameters;
  for (std::int64_t layer = 0; layer < shape.layers + 2; ++layer) {
    parts.emplace_back(shape, 2, layer_range{layer, layer + 1}, 2);
    auto const [begin, end] = parameters_of(shape, {layer, layer + 1});
    part_parameters.emplace_back(parameters.begin() + begin, parameters.begin() + end);
  }
  std::vector<batch> const batches{random_batch(2, 6, 10), random_batch(2, 6, 20)};
  std::vector<float> losses;
  for (std::size_t slot = 0; slot < 2; ++slot) {
    floats in, out(2 * 6 * 16);
    for (std::size_t i = 0; i < parts.size(); ++i, in = out) {
      auto const loss = parts[i].forward(part_parameters[i], batches[slot], in, out, slot);
      if (i + 1 == parts.size()) losses.push_back(loss);
    }
  }
  gpt<float> model(shape, 2);
  for (std::size_t slot = 0; slot < 2; ++slot) {
    floats whole(parameters.size()), gradient(whole);
    floats out_gradient(2 * 6 * 16), in_gradient(out_gradient);
    CHECK(losses[slot] == model.forward(parameters, batches[slot]));
    model.backward(parameters, batches[slot], whole);
    for (std::size_t i = parts.size(); i-- > 0; out_gradient = in_gradient) {
      auto const layer = static_cast<std::int64_t>(i);
      auto const part = std::span(gradient).subspan(
          static_cast<std::size_t>(parameters_of(shape, {layer, layer + 1}).begin),
          part_parameters[i].size());
      parts[i].backward(part_parameters[i], batches[slot], part, out_gradient, in_gradient, slot);
    }
    CHECK(gradient == whole);
  }
}

TEST_CASE("a prediction does not see the future") {
  gpt_shape const shape{.layers = 2, .width = 8, .heads = 2, .context = 6};
  auto const parameters = test_parameters<double>(shape);
  gpt<double> model(shape, 1);
  auto b = random_batch(1, shape.context, 1);
  // Two losses that differ in the target of place 3 alone: the difference of two logits there.
  auto const at_place_3 = [&] {
    double const loss = model.forward(parameters, b);
    b.targets[3] ^= 1U;
    return loss - model.forward(parameters, b);
  };
  double const before = at_place_3();
  b.inputs[4] ^= 1U;
  CHECK(-at_place_3() == doctest::Approx(before).epsilon(1e-12));
  b.inputs[3] ^= 1U;
  CHECK(std::abs(at_place_3() - before) > 1e-6);
}

TEST_CASE("a folder is split by files, a file by place") {
  scape::testing::temporary_folder const folder;
  auto const write = [&](std::string const& name, std::string const& content) {
    write_atomically(folder.path / name, content);
  };
  for (int i = 0; i < 30; ++i) {
    write("text/" + std::to_string(i % 3) + "/" + std::to_string(i),
          std::string(100, static_cast<char>('A' + i)));
  }
  write("text/.git/object", "hidden");
  write("text/binary", std::string("a\0b", 3));
  auto const text = read_corpus(folder.path / "text", 16);
  CHECK(text.held_out.size() == 300);
  CHECK(text.training.size() == 2700);
  for (auto const byte : text.held_out) {
    CHECK(std::ranges::find(text.training, byte) == text.training.end());
  }
  write("single", std::string(90, 'a') + std::string(10, 'b'));
  auto const single = read_corpus(folder.path / "single", 9);
  CHECK(single.training.size() == 90);
  CHECK(std::ranges::count(single.held_out, 'b') == 10);
  CHECK_THROWS_AS((void)read_corpus(folder.path / "single", 10), usage_error);
  CHECK_THROWS_AS((void)read_corpus(folder.path / "absent", 10), usage_error);
}

TEST_CASE("batches are functions of seed, step and rank") {
  std::vector<std::uint8_t> text;
  for (std::uint64_t i = 0; i < 1000; ++i) text.push_back(static_cast<std::uint8_t>(mix(i)));
  batch a(4, 16), b(4, 16);
  sample(a, text, 1, 5, 2);
  sample(b, text, 1, 5, 2);
  CHECK(a.inputs == b.inputs);
  CHECK(std::equal(a.inputs.begin() + 1, a.inputs.begin() + 16, a.targets.begin()));
  for (auto const& [seed, step, rank] : {std::array{2, 5, 2}, {1, 6, 2}, {1, 5, 3}}) {
    sample(b, text, static_cast<std::uint64_t>(seed), step, rank);
    CHECK(a.inputs != b.inputs);
  }
  take_spread(a, text, 0, 3);
  CHECK(std::equal(a.inputs.begin(), a.inputs.begin() + 16, text.begin()));
  take_spread(a, text, 2, 3);
  CHECK(std::equal(a.targets.end() - 16, a.targets.end(), text.end() - 16));
}

TEST_CASE("charts cope with any data") {
  double const nan = std::numeric_limits<double>::quiet_NaN();
  for (auto const& line : {std::vector<point>{},
                           {{1, 1}},
                           {{1, nan}, {2, nan}},
                           {{1, 0}, {2, 0}},
                           {{0.25, 1}, {0.25, 2}},
                           {{1, 100}, {2, std::nextafter(100, 0)}},
                           {{1, 1e-9}, {1e9, 1e9}}}) {
    for (bool const log_x : {false, true}) {
      auto const html = figure_html(
          {.title = "<title>", .log_x = log_x, .curves = {{"a & b", 0, smooth(line), line}}});
      CHECK(html.find("nan") == html.npos);
      CHECK(html.find("inf") == html.npos);
      CHECK(html.find("&lt;title&gt;") != html.npos);
      CHECK(html.find("a &amp; b") != html.npos);
    }
  }
  std::vector<point> many(5000);
  for (std::size_t i = 0; i < many.size(); ++i) many[i] = {static_cast<double>(i), 1};
  auto const few = smooth(many);
  CHECK(few.size() == 400);
  CHECK(few.back().x == 4999);
  CHECK(few.back().y == doctest::Approx(1));
}
