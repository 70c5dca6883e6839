// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Loads the folders that releases 0.2a to 0.8.0 wrote for an optimizer class of the user's. They
//! hold runless sets, in whose files the weights are followed by what the class wrote.

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <deque>
#include <filesystem>
#include <fstream>
#include <istream>
#include <optional>
#include <span>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/migrations/runless_weights.hpp>

namespace scape::detail::migrations {

//! Returns the newest complete set, or nothing if the folder is empty or its first save was
//! interrupted. Throws checkpoint_error if files are missing, or if the folder has a run.
[[nodiscard]] inline std::optional<checkpoint_set> newest_runless(
    caller who, std::filesystem::path const& folder) {
  auto const there = list_checkpoints(who, folder, {});
  auto const name = "'" + folder.string() + "' ";
  if (!there.sets.empty() && !is_runless(there.sets.rbegin()->first))
    fail_checkpoint(who, name + "holds checkpoints of one of scape's optimizers; pass that");
  if (auto const all = there.complete(); !all.empty()) return all.back();
  auto const why = there.why_not_empty();
  if (there.first_save || why.empty()) return std::nullopt;
  fail_checkpoint(who, name + "has no complete set: " + why +
                           "; restore the files, or empty the folder to start from step 0");
}

//! The weights change only after the optimizer has loaded its state. The folder never changes.
template <class Optimizer>
std::optional<checkpoint_set> load_custom_optimizer(std::filesystem::path const& folder,
                                                    host_context const& ctx, Optimizer& optimizer,
                                                    std::span<float> weights) {
  auto const& model = optimizer.parameters();
  caller const who{"checkpoint_directory::load", optimizer.rank(), model.shards()};
  auto const n = std::ssize(weights);
  expect_equal(who, "the length of weights", n, model.size());
  auto const set = newest_runless(who, folder);
  if (!set) return std::nullopt;

  bool const same_ranks = set->ranks == who.size;
  std::vector<float> staged(weights.size());
  std::deque<std::ifstream> files;
  std::vector<std::istream*> states;
  std::int64_t end = 0;
  for (int p = 0; p < set->ranks; ++p) {
    auto const name = (folder / checkpoint_file_name(*set, p)).string();
    std::ifstream in(name, std::ios::binary);
    if (!in) {
      auto const why = std::generic_category().message(errno);
      fail_checkpoint(who, concat({"cannot read '", name, "': ", why}));
    }
    fnv_reader from(who, in);
    auto const range = read_runless_weights_header(from, n);
    from.expect_same("the first weight", range.begin, std::exchange(end, range.end));
    read_weight_values(from, {range}, {{0, n}}, std::span(staged));
    if (!same_ranks || p == who.rank) states.push_back(&files.emplace_back(std::move(in)));
  }
  if (end != n) fail_checkpoint(who, "weights are missing");
  if (same_ranks) {
    optimizer.load(ctx, files.front());
  } else {
    optimizer.load(ctx, std::span<std::istream* const>(states));
  }
  std::ranges::copy(staged, weights.begin());
  return set;
}

}  // namespace scape::detail::migrations
