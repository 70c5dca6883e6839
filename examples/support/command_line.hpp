// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the command lines of examples and benchmarks have in common.

#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "support/gpt.hpp"

namespace CLI {
class App;
}

namespace support {

//! What an option sets: a bool has no argument, and the values of a list have commas between them.
using setting =
    std::variant<bool*, int*, std::int64_t*, std::uint64_t*, double*, std::string*,
                 std::filesystem::path*, std::optional<int>*, std::optional<std::int64_t>*,
                 std::optional<double>*, std::vector<std::int64_t>*, std::vector<double>*,
                 std::vector<std::string>*>;

//! What an argument has to be. `wrong` says what is wrong with one, or nothing.
struct expected {
  std::function<std::string(std::string const&)> wrong = {};
  std::string what = {};
};
[[nodiscard]] expected range(double low, double high);
[[nodiscard]] expected one_of(std::vector<std::string> names);
//! Of learning rates, losses and times: positive, and far from the limits of float.
[[nodiscard]] inline expected positive() { return range(1e-30, 1e30); }
//! Of counts whose products must fit.
[[nodiscard]] inline expected count() { return range(1, 1e5); }

//! The options of a program. CLI11 does the work; it takes so long to compile that only
//! command_line.cpp includes it.
class command_line {
 public:
  explicit command_line(std::string const& about);
  ~command_line();

  //! The setting's value is the default, which --help shows.
  void add(std::string const& option, setting const& to, std::string const& about,
           expected const& argument = {});
  //! An option of an earlier release, which --help leaves out.
  void add_hidden(std::string const& option, setting const& to, expected const& argument = {});
  //! Arguments of an earlier release for an option that has an `expected`. --help leaves them out.
  void also_accept(std::string const& option, expected const& argument);
  //! `option` is nothing without `other`, or with it.
  void needs(std::string const& option, std::string const& other);
  void excludes(std::string const& option, std::string const& other);

  //! Ends the program after --help. Throws usage_error.
  void parse(int argc, char const* const* argv);

  [[nodiscard]] bool given(std::string const& option) const;
  [[nodiscard]] std::string value(std::string const& option) const;
  //! All options with their values.
  [[nodiscard]] std::string values() const;

 private:
  std::unique_ptr<CLI::App> app_;
  std::map<std::string, expected> also_accepted_;  // by option
  std::vector<std::string> hidden_;
};

inline void add_shape_options(command_line& options, gpt_shape& shape) {
  options.add("--layers", &shape.layers, "transformer blocks", count());
  options.add("--width", &shape.width, "size of the residual stream", count());
  options.add("--heads", &shape.heads, "attention heads", count());
  options.add("--context", &shape.context, "bytes per sequence", count());
}
//! For settings with these five members, all of type double.
template <class Settings>
void add_adam_options(command_line& options, Settings& s) {
  options.add("--warmup", &s.warmup, "share of the steps with a rising learning rate", range(0, 1));
  options.add("--beta1", &s.beta1, "decay of the first moment", range(0, 0.9999999));
  options.add("--beta2", &s.beta2, "decay of the second moment", range(0, 0.9999999));
  options.add("--weight-decay", &s.weight_decay, "decoupled weight decay", range(0, 1e6));
  options.add("--clip", &s.clip, "limit of the mean gradient's norm, 0 for none", range(0, 1e30));
}
inline void add_seed_option(command_line& options, std::uint64_t& seed) {
  options.add("--seed", &seed, "the first seed, of weights and batches", range(0, 0x1p64));
}
//! Throws usage_error.
void check(gpt_shape const& shape);

//! As typed.
[[nodiscard]] inline std::string command_of(int argc, char const* const* argv) {
  std::string command = argv[0];
  for (int i = 1; i < argc; ++i) command += std::string(" ") + argv[i];
  return command;
}

//! What launchers of Open MPI and MPICH tell a process that they start.
struct launched_process {
  int rank = 0, size = 1;
};
[[nodiscard]] inline launched_process launched() {
  for (auto const& [rank, size] : {std::pair("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
                                   std::pair("PMI_RANK", "PMI_SIZE")}) {
    auto const *const r = std::getenv(rank), *const s = std::getenv(size);
    if (r != nullptr && s != nullptr) return {std::atoi(r), std::atoi(s)};
  }
  return {};
}

//! Returns what f() does, the exit code. Its exceptions become one line on stderr and the codes
//! 2, for what the user can mend, and 1. Of several processes only the first says what is wrong
//! with the command line, which they all have.
int run_program(char const* name, std::function<int()> const& f);

}  // namespace support
