// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How a program was started, and how it ends.

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <string>
#include <utility>

#include "support/files.hpp"

namespace support {

//! The command, as the user typed it.
[[nodiscard]] inline std::string command_of(int argc, char const* const* argv) {
  std::string command = argv[0];
  for (int i = 1; i < argc; ++i) command += std::string(" ") + argv[i];
  return command;
}

//! What launchers of Open MPI and MPICH tell a process that they start.
struct launched_process {
  long rank = 0, size = 1;
};
[[nodiscard]] inline launched_process launched() {
  for (auto const& [rank, size] : {std::pair("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
                                   std::pair("PMI_RANK", "PMI_SIZE")}) {
    auto const *const r = std::getenv(rank), *const s = std::getenv(size);
    if (r == nullptr || s == nullptr) continue;
    return {std::strtol(r, nullptr, 10), std::strtol(s, nullptr, 10)};
  }
  return {};
}

//! Returns the exit code that body() returns. An exception becomes one line on stderr, and the code
//! 2 for a usage_error or 1 for any other. All ranks have the same command line, so only the first
//! prints a usage_error.
template <class Body>
int run_program(char const* name, Body const& body) {
  auto const fail = [&](int code, std::string line) {
    std::ranges::replace(line, '\n', ' ');
    if (code != 2 || launched().rank == 0) std::fprintf(stderr, "%s: %s\n", name, line.c_str());
    return code;
  };
  try {
    return body();
  } catch (usage_error const& e) {
    return fail(2, e.what());
  } catch (std::exception const& e) {
    return fail(1, e.what());
  }
}

}  // namespace support
