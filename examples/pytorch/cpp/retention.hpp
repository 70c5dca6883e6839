// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Binds the choice of the checkpoints to load, to set aside and to delete. In Python, a set is the
//! tuple (run, step, id, ranks), and a folder maps sets to the ranks whose files it holds. A run's
//! record is its name.

#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/set.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <stdexcept>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {
namespace retention {

using set_tuple = std::tuple<std::int64_t, std::int64_t, std::uint32_t, int>;
using folder_dict = std::map<set_tuple, std::set<int>>;
using sites_dict = std::map<int, folder_dict>;
using names = std::vector<std::string>;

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

//! Names that are no records are ignored.
inline detail::run_records records_of(names const& all) {
  detail::run_records records;
  for (auto const& name : all) {
    if (auto const run = detail::parse_run_record(name)) records.emplace(run->key(), *run);
  }
  return records;
}

inline detail::run_record record_of(std::string const& name) {
  if (auto const run = detail::parse_run_record(name)) return *run;
  throw std::invalid_argument("'" + name + "' is not the record of a run");
}

inline std::vector<set_tuple> to_try(sites_dict const& sites, names const& records,
                                     std::optional<std::int64_t> last) {
  return tuples_of(detail::checkpoints_to_try(sites_of(sites), records_of(records),
                                              last.value_or(detail::any_checkpoint_step)));
}

inline std::pair<std::int64_t, std::string> next_run(sites_dict const& sites, names const& records,
                                                     std::uint32_t id,
                                                     std::optional<set_tuple> const& parent,
                                                     std::optional<std::int64_t> last) {
  auto const run = detail::next_run(sites_of(sites), records_of(records), id,
                                    parent ? set_of(*parent) : checkpoint_set{},
                                    last.value_or(detail::any_checkpoint_step));
  return {run.number, detail::run_record_name(run)};
}

inline std::optional<detail::run_key> rival(folder_dict const& folder, names const& records,
                                            std::string const& run,
                                            std::optional<folder_dict> const& seen) {
  auto const before = files_of(seen.value_or(folder_dict{}));
  return detail::rival_run(files_of(folder), records_of(records), record_of(run),
                           seen ? &before : nullptr);
}

template <std::vector<checkpoint_set> (detail::retention::*Choose)(int) const>
std::vector<set_tuple> chosen(sites_dict const& sites, int site, names const& records,
                              std::string const& run) {
  auto const folders = sites_of(sites, site);
  auto const known = records_of(records);
  return tuples_of((detail::retention(folders, known, record_of(run)).*Choose)(site));
}

inline std::vector<set_tuple> to_delete(sites_dict const& sites, int site, names const& records,
                                        std::string const& run, int keep_older,
                                        std::vector<set_tuple> const& needed) {
  if (keep_older < 0) throw std::invalid_argument("keep_older must be at least 0");
  std::vector<checkpoint_set> sets;
  sets.reserve(needed.size());
  for (auto const& tuple : needed) sets.push_back(set_of(tuple));
  auto const folders = sites_of(sites, site);
  auto const known = records_of(records);
  return tuples_of(
      detail::retention(folders, known, record_of(run)).to_delete(site, keep_older, sets));
}

}  // namespace retention

inline void bind_retention(nanobind::module_& m) {
  using namespace nanobind::literals;
  m.def("checkpoints_to_try", &retention::to_try, "sites"_a, "records"_a,
        "last_step"_a.none() = nanobind::none());
  m.def("next_run", &retention::next_run, "sites"_a, "records"_a, "id"_a, "parent"_a.none(),
        "last_step"_a.none() = nanobind::none());
  m.def("rival_run", &retention::rival, "folder"_a, "records"_a, "run"_a,
        "seen"_a.none() = nanobind::none());
  m.def("foreign_checkpoints", &retention::chosen<&detail::retention::foreign>, "sites"_a, "site"_a,
        "records"_a, "run"_a);
  m.def("checkpoints_to_set_aside", &retention::chosen<&detail::retention::to_set_aside>, "sites"_a,
        "site"_a, "records"_a, "run"_a);
  m.def("checkpoints_to_delete", &retention::to_delete, "sites"_a, "site"_a, "records"_a, "run"_a,
        "keep_older"_a, "needed"_a);
}

}  // namespace scape::pytorch
