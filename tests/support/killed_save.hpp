// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A hierarchical training whose process is killed while it writes a checkpoint, and its restart.

#include <doctest/doctest.h>
#include <sys/resource.h>

#include <csignal>
#include <cstdlib>
#include <filesystem>

#include "hierarchical_rig.hpp"
#include "thread_backend.hpp"

namespace scape::testing {

//! The folder that the parent process has chosen.
inline std::filesystem::path shared_folder() {
  char const* const name = std::getenv("SCAPE_TEST_FOLDER");
  return name == nullptr ? "" : name;
}

//! The process receives SIGKILL as soon as it writes beyond the first 256 bytes of a file.
inline void die_while_writing() {
  std::signal(SIGXFSZ, [](int) { std::raise(SIGKILL); });
  rlimit const limit{256, 256};
  CHECK(setrlimit(RLIMIT_FSIZE, &limit) == 0);
}

template <class Backend>
auto resumable_training(hierarchy<level_of<Backend>>& ranks) {
  return hierarchical_rig<Backend, float, bfloat16>(ranks, rig_layout(2503, ranks.size()),
                                                    rig_options(0.1));
}

//! Saves step 2. Rank 1 dies in the save of step 3, and the others throw before they save again.
template <class Backend>
void train_until_killed(hierarchy<level_of<Backend>>& ranks, std::filesystem::path const& folder) {
  auto r = resumable_training<Backend>(ranks);
  r.train_until(2);
  r.save(folder);
  r.train_until(3);
  if (ranks.rank() == 1) die_while_writing();
  r.save(folder);
  r.train_until(4);
  r.save(folder);
}

//! The restart reaches the weights and state of an undisturbed training on threads, bitwise.
template <class Backend>
void check_resume(int width, std::filesystem::path const& folder) {
  std::vector<std::uint64_t> want(2 * at(width));
  on_nodes<thread_backend>(2, width, [&](auto& ranks) {
    auto r = resumable_training<thread_backend>(ranks);
    r.train_until(5);
    want[at(ranks.rank())] = r.hash();
  });
  on_nodes<Backend>(2, width, [&](auto& ranks) {
    auto r = resumable_training<Backend>(ranks);
    r.load(folder);
    CHECK(r.opt.calls() == 2);
    r.train_until(5);
    CHECK(r.hash() == want[at(ranks.rank())]);
    r.save(folder);
  });
}

}  // namespace scape::testing
