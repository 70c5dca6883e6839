// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Calls the main() of a program that tests/merged_programs.cmake has compiled into the tests.

#include <doctest/doctest.h>

#include <string>
#include <vector>

namespace scape::testing {

inline int run_main(int (*entry)(), std::vector<std::string> const& /*command*/) { return entry(); }

inline int run_main(int (*entry)(int, char**), std::vector<std::string> command) {
  std::vector<char*> argv;
  argv.reserve(command.size() + 1);
  for (auto& word : command) {
    argv.push_back(word.data());
  }
  argv.push_back(nullptr);
  return entry(static_cast<int>(command.size()), argv.data());
}

}  // namespace scape::testing
