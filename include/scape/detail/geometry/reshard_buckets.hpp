// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer's geometry in the terms of a reshard_plan. These are templates so that only a
//! program that saves or loads compiles them.

#include <cstddef>
#include <cstdint>
#include <vector>

#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/geometry/reshard_plan.hpp>

namespace scape::detail {

template <class = void>
[[nodiscard]] holding end_to_end(run_list const& runs) {
  holding result;
  std::int64_t at = 0;
  for (auto const& run : runs) {
    result.push_back({run.begin, run.end, at});
    at += run.size();
  }
  return result;
}

//! The geometry of a vector with these shards, as if that vector were the whole model.
template <class = void>
[[nodiscard]] geometry geometry_of_shards(int ranks, std::vector<std::int64_t> const& boundaries) {
  geometry result{{}, ranks, {}, boundaries};
  auto const shards = static_cast<std::size_t>(ranks);
  for (auto end = shards; end < boundaries.size(); end += shards)
    result.runs.push_back({boundaries[end - shards], boundaries[end]});
  return result;
}

//! Returns `job` with one more of its parts filled in. It may be empty before the first.
template <class = void>
[[nodiscard]] job_geometry with_part(job_geometry job, geometry const& where) {
  auto const at = [](int i) { return static_cast<std::size_t>(i); };
  job.parts.resize(at(where.part.count));
  job.owned.resize(at(where.part.count) * at(where.ranks));
  job.parts[at(where.part.index)] = end_to_end(where.runs);
  for (int node = 0; node < where.ranks; ++node)
    job.owned[at(where.part.file_of(node))] = end_to_end(where.owned(node));
  return job;
}

}  // namespace scape::detail
