// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! CLI11 options and checks that several programs share. CLI11 is slow to compile, so include this
//! header in only one file per program.

#include <CLI/CLI.hpp>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <sstream>
#include <string>

#include "support/files.hpp"
#include "support/gpt.hpp"
#include "support/program.hpp"

namespace support {

//! Accepts a number from `low` to `high`. CLI::Range would also accept NaN.
[[nodiscard]] inline CLI::Validator range(double low, double high) {
  std::ostringstream bounds;
  bounds.precision(10);
  bounds << "in [" << low << ", " << high << "]";
  auto const complaint = [low, high, wanted = bounds.str()](std::string const& text) {
    char* end = nullptr;
    double const x = std::strtod(text.c_str(), &end);
    return *end == '\0' && x >= low && x <= high ? std::string() : text + " is not " + wanted;
  };
  return {complaint, bounds.str()};
}
//! Accepts a learning rate, loss or time: positive, and far from the limits of float.
[[nodiscard]] inline CLI::Validator positive() { return range(1e-30, 1e30); }
//! Accepts a count that is small enough to be multiplied by others.
[[nodiscard]] inline CLI::Validator count() { return range(1, 1e5); }

inline void add_shape_options(CLI::App& app, gpt_shape& shape) {
  app.add_option("--layers", shape.layers, "transformer blocks")->check(count());
  app.add_option("--width", shape.width, "size of the residual stream")->check(count());
  app.add_option("--heads", shape.heads, "attention heads")->check(count());
  app.add_option("--context", shape.context, "bytes per sequence")->check(count());
}

//! Throws usage_error unless the heads divide the width.
inline void check(gpt_shape const& shape) {
  if (shape.width % shape.heads == 0) return;
  throw usage_error("--heads " + std::to_string(shape.heads) + " does not divide --width " +
                    std::to_string(shape.width));
}

template <class Settings>
void add_adam_options(CLI::App& app, Settings& s) {
  app.add_option("--warmup", s.warmup, "share of the steps with a rising learning rate")
      ->check(range(0, 1));
  app.add_option("--beta1", s.beta1, "decay of the first moment")->check(range(0, 0.9999999));
  app.add_option("--beta2", s.beta2, "decay of the second moment")->check(range(0, 0.9999999));
  app.add_option("--weight-decay", s.weight_decay, "decoupled weight decay")->check(range(0, 1e6));
  app.add_option("--clip", s.clip, "limit of the mean gradient's norm, 0 for none")
      ->check(range(0, 1e30));
}

inline void add_seed_option(CLI::App& app, std::uint64_t& seed) {
  app.add_option("--seed", seed, "the first seed, of weights and batches")->check(range(0, 0x1p64));
}

//! Parses the command line, or throws usage_error. Lists take commas, and the last of any other
//! repeated option counts. --help shows the defaults on the first rank, and ends the program.
inline void parse(CLI::App& app, int argc, char const* const* argv) {
  for (auto* option : app.get_options()) {
    option->capture_default_str();
    if (option->get_items_expected_max() == 1) option->take_last();
    if (option->get_items_expected_max() > 1) option->delimiter(',');
  }
  try {
    app.parse(argc, argv);
  } catch (CLI::CallForHelp const&) {
    app.get_formatter()->column_width(34);
    if (launched().rank == 0) std::fputs(app.help().c_str(), stdout);
    std::exit(0);
  } catch (CLI::ParseError const& e) {
    throw usage_error(std::string(e.what()) + " (see --help)");
  }
}

}  // namespace support
