// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Feeds the saved states (records) of an earlier job to a checkpoint_loader that has a tensor_map.
//! If every rank can open all records, each reads the byte ranges that it needs. Otherwise the
//! ranks send each other the data.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

#include "record.hpp"

namespace scape::pytorch {

using record_opener = std::function<std::shared_ptr<record>(int old_rank)>;

//! A contiguous range that the loader needs from one section of a saved state.
struct wanted_run {
  std::shared_ptr<record> of;
  std::size_t section_offset;
  detail::stored_array array;
  detail::reshard_run run;
};

//! Reads `runs` into the loader, one chunk of the destination array at a time. Values from several
//! old ranks that are summed into the same elements thus arrive together.
inline void read_runs(detail::checkpoint_loader& loader, std::span<wanted_run const> runs) {
  constexpr std::int64_t window = 1 << 20;
  auto first = runs[0].run.to, end = first;
  for (auto const& each : runs) {
    first = std::min(first, each.run.to);
    end = std::max(end, each.run.to + each.run.length);
  }
  for (; first < end; first += window) {
    for (auto const& [of, section_offset, array, run] : runs) {
      auto const piece = run.cut(first - run.to, window);
      if (piece.length == 0) continue;
      auto const begin = section_offset + static_cast<std::size_t>(piece.from) * array.element;
      auto const size = static_cast<std::size_t>(piece.length) * array.element;
      loader.take(array, piece, span_of(of->read(begin, begin + size)));
    }
  }
}

//! Loads this rank's state by reading byte ranges of the old ranks' records. It opens the record of
//! old rank `first`, and otherwise only those from which it needs data.
inline void load_ranges(detail::checkpoint_loader& loader, detail::job_geometry const& old,
                        int first, record_opener const& open) {
  auto const describe = [&](int source) {
    auto saved = open(source);
    auto const parts = old.ranks_per_node();
    loader.describe(source, old.ranks(), {source % parts, parts}, saved->header());
    return saved;
  };
  describe(first);
  std::vector<wanted_run> terms, others;
  for (int source = 0; source < old.ranks(); ++source) {
    if (loader.plan().is_lost(source) || (source != first && !loader.needs(source))) continue;
    auto const saved = describe(source);
    for (auto const& [name, offset, size] : saved->sections()) {
      auto const array = loader.open(source, name, size);
      if (!array) continue;
      auto& wanted = array->how == detail::route::summed ? terms : others;
      for (auto const& run : loader.runs(*array)) wanted.push_back({saved, offset, *array, run});
    }
  }
  if (!terms.empty()) read_runs(loader, terms);
  for (auto const& run : others) read_runs(loader, {&run, 1});
  loader.finish();
}

//! Loads this rank's state by exchanging data with the other ranks. Collective. Rank r of `comm`
//! must hold the record of old rank r in memory, as `own`.
template <communicator C>
void load_from_peers(detail::checkpoint_loader& loader, detail::job_geometry const& old,
                     record& own, C& comm, std::size_t round_bytes) {
  auto const gather = [&](std::vector<std::size_t> const& values) {
    return detail::gather_values(loader.who(), host_context{}, comm, values);
  };
  auto state = own.view();
  state.part = {comm.rank() % old.ranks_per_node(), old.ranks_per_node()};

  // All ranks must list the same sections with the same element sizes. A rank with an empty shard
  // may lack some sections and cannot infer element sizes, so it learns both from its peers.
  auto& sections = state.sections;
  std::ranges::sort(sections, {}, &detail::checkpoint_section::name);
  sections.resize(std::ranges::max(gather({sections.size()})),
                  {"", detail::spread::sharded, std::span<std::byte>()});
  std::vector<std::size_t> elements;
  for (auto& section : sections) {
    if (section.bytes.empty()) section.element = 0;
    elements.push_back(section.element);
  }
  for (std::size_t i = 0; auto const element : gather(elements)) {
    auto& section = sections[i++ % sections.size()];
    if (section.bytes.empty()) section.element = std::max(section.element, element);
  }
  detail::communicator_source(loader.who(), host_context{}, comm, &state, &loader, round_bytes)
      .load();
}

}  // namespace scape::pytorch
