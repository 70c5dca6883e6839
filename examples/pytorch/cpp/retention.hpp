// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Binds the choice of the checkpoints to load, to set aside and to delete. In Python, a set is the
//! tuple (run, step, id, ranks), and a folder maps sets to the ranks whose files it holds.

#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/set.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <stdexcept>
#include <string>
#include <tuple>
#include <vector>

#include <scape/detail/embedding.hpp>

namespace scape::pytorch {
namespace retention {

using set_tuple = std::tuple<std::int64_t, std::int64_t, std::uint32_t, int>;
using folder_dict = std::map<set_tuple, std::set<int>>;
using sites_dict = std::map<int, folder_dict>;

inline checkpoint_set set_of(set_tuple const& tuple) {
  auto const [run, step, id, ranks] = tuple;
  if (run < 1 || step < 0 || ranks < 1)
    throw std::invalid_argument("a checkpoint needs run >= 1, step >= 0 and ranks >= 1");
  return {run, step, id, ranks};
}

inline detail::checkpoint_files files_of(folder_dict const& folder) {
  detail::checkpoint_files files;
  for (auto const& [tuple, ranks] : folder) {
    auto const set = set_of(tuple);
    if (!ranks.empty() && (*ranks.begin() < 0 || *ranks.rbegin() >= set.ranks)) {
      throw std::invalid_argument("a checkpoint of " + std::to_string(set.ranks) +
                                  " ranks has a file of another rank");
    }
    files[set] = ranks;
  }
  return files;
}

//! The result has an entry for `site`, if one is given.
inline detail::files_by_site sites_of(sites_dict const& sites, std::optional<int> site = {}) {
  if (site && !sites.contains(*site))
    throw std::invalid_argument("sites has no folder for site " + std::to_string(*site));
  detail::files_by_site result;
  for (auto const& [number, folder] : sites) result[number] = files_of(folder);
  return result;
}

inline std::vector<set_tuple> tuples_of(std::vector<checkpoint_set> const& sets) {
  std::vector<set_tuple> tuples;
  tuples.reserve(sets.size());
  for (auto const& set : sets) tuples.emplace_back(set.run, set.step, set.id, set.ranks);
  return tuples;
}

inline std::vector<set_tuple> to_try(sites_dict const& sites, std::optional<std::int64_t> last) {
  return tuples_of(
      detail::checkpoints_to_try(sites_of(sites), last.value_or(detail::any_checkpoint_step)));
}

inline std::vector<set_tuple> to_set_aside(sites_dict const& sites, int site,
                                           set_tuple const& loaded) {
  return tuples_of(detail::checkpoints_to_set_aside(sites_of(sites, site), site, set_of(loaded)));
}

inline std::vector<set_tuple> to_delete(sites_dict const& sites, int site, std::int64_t run,
                                        std::uint32_t id, int keep_older, folder_dict const& seen,
                                        std::optional<set_tuple> const& loaded,
                                        std::vector<set_tuple> const& busy) {
  if (run < 1 || keep_older < 0)
    throw std::invalid_argument("run must be at least 1, and keep_older at least 0");
  detail::checkpoint_run const own{.number = run,
                                   .id = id,
                                   .loaded = loaded ? set_of(*loaded) : checkpoint_set{},
                                   .seen = files_of(seen)};
  std::vector<checkpoint_set> sets;
  sets.reserve(busy.size());
  for (auto const& tuple : busy) sets.push_back(set_of(tuple));
  return tuples_of(
      detail::checkpoints_to_delete(sites_of(sites, site), site, own, keep_older, sets));
}

}  // namespace retention

inline void bind_retention(nanobind::module_& m) {
  using namespace nanobind::literals;
  m.def("checkpoints_to_try", &retention::to_try, "sites"_a,
        "last_step"_a.none() = nanobind::none());
  m.def("checkpoints_to_set_aside", &retention::to_set_aside, "sites"_a, "site"_a, "loaded"_a);
  m.def("checkpoints_to_delete", &retention::to_delete, "sites"_a, "site"_a, "run"_a, "id"_a,
        "keep_older"_a, "seen"_a, "loaded"_a.none(), "busy"_a);
}

}  // namespace scape::pytorch
