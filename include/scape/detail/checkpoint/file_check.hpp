// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Verifies the checksums of one rank's file, without a model or an optimizer.

#include <cstdint>
#include <filesystem>
#include <istream>
#include <stdexcept>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>
#include <scape/detail/checkpoint/set_reader.hpp>

namespace scape::detail {

//! Returns whether the file of rank `number` can be read, has the identity of its name, and matches
//! its checksums. A file of a release with other checksums counts as corrupt.
[[nodiscard]] inline bool is_intact(caller who, std::filesystem::path const& folder,
                                    checkpoint_set const& set, int number) try {
  auto const size = std::filesystem::file_size(folder / checkpoint_file_name(set, number));
  with_rank_file(who, folder, set, number, [&](std::istream& in, model_part) {
    hashing_reader weights(who, in);
    auto const range = read_weights_header(weights, set, number, std::nullopt);
    weights.skip(static_cast<std::uint64_t>(range.size()) * sizeof(float));
    weights.hash();
    hashing_reader state(who, in);
    auto const end = static_cast<std::uint64_t>(in.tellg()) + sizeof(std::uint64_t);
    if (size < end) state.fail("the optimizer's state is missing");
    state.skip(size - end);
    state.hash();
  });
  return true;
} catch (std::runtime_error const&) {
  return false;
}

}  // namespace scape::detail
