// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Converts an optimizer's geometry into the inputs of a reshard_plan. The functions are templates
//! so that only programs that save or load checkpoints compile them.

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

//! Builds a geometry from shard boundaries alone, treating the sharded vector as the whole model.
template <class = void>
[[nodiscard]] geometry geometry_of_shards(int ranks, std::vector<std::int64_t> const& boundaries) {
  geometry result{{}, ranks, {}, boundaries};
  auto const shards = static_cast<std::size_t>(ranks);
  for (auto end = shards; end < boundaries.size(); end += shards)
    result.runs.push_back({boundaries[end - shards], boundaries[end]});
  return result;
}

//! Returns `job` with the entries for the local rank `where.part` filled in, for all nodes. Pass an
//! empty `job` in the first call.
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
