// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Python matches the tensors of a saved state to the current parameters, and this file turns that
//! match into the loader's tensor_map. An offset "in the model" refers to the concatenation of all
//! whole parameters, each in its memory order.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <map>
#include <numeric>
#include <utility>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

//! Describes where an optimizer's flat vector lies in the model, and how it is sharded over the
//! ranks that sync it.
struct placed_vector {
  //! For each tensor, the offset in the model of the slice that the vector contains.
  std::vector<std::int64_t> begins;
  std::vector<std::int64_t> lengths;  //!< The length of each tensor's slice.
  std::vector<std::int64_t> boundaries;
  int ranks = 1;

  [[nodiscard]] detail::holding whole() const { return holding_of({{0, boundaries.back()}}); }
  [[nodiscard]] detail::holding shard(int rank) const {
    return holding_of(detail::geometry_of_shards(ranks, boundaries).owned(rank));
  }
  //! Maps an array that concatenates the given `ranges` of the vector to contiguous runs of the
  //! model. No run spans two tensors.
  [[nodiscard]] detail::holding holding_of(detail::run_list const& ranges) const {
    detail::holding result;
    index_range tensor{0, 0};
    for (std::size_t t = 0; t < lengths.size(); ++t) {
      tensor = {tensor.end, tensor.end + lengths[t]};
      detail::for_each_overlap({&tensor, 1}, ranges, [&](auto first, auto at, auto count) {
        result.push_back({begins.at(t) + first, begins.at(t) + first + count, at});
      });
    }
    std::ranges::sort(result, {}, &detail::held_run::begin);
    return result;
  }
};

//! A parameter whose memory format differs from that in the saved state, such as channels_last.
struct transposed_tensor {
  std::int64_t begin = 0, end = 0;  //!< The parameter's range of offsets in the model.
  //! The size and the new stride of each dimension, ordered from the old format's innermost one.
  std::vector<std::pair<std::int64_t, std::int64_t>> dimensions;

  //! Returns the new offset in the model of the element that the saved tensor has at `offset`.
  [[nodiscard]] std::int64_t new_index(std::int64_t offset) const noexcept {
    auto index = begin;
    for (auto const& [size, stride] : dimensions) {
      index += offset % size * stride;
      offset /= size;
    }
    return index;
  }
};

//! A state array of the optimizer that is being loaded. If a tensor's memory format has changed,
//! the array's slice of it is scattered over the whole saved tensor. The resharding plan therefore
//! reads that whole tensor to virtual offsets past the array's end, which scatter() maps to real
//! ones.
class target_array {
 public:
  //! `transposed` must be sorted by offset in the model.
  target_array(detail::holding const& held, std::vector<transposed_tensor> const& transposed) {
    std::int64_t end = 0;
    for (auto const& run : held) end += run.end - run.begin;
    for (auto const& run : held) {
      auto const t = std::ranges::upper_bound(transposed, run.begin, {}, &transposed_tensor::end);
      if (t == transposed.end() || run.begin < t->begin) {
        planned_.push_back(run);
        continue;
      }
      if (planned_.empty() || planned_.back().begin != t->begin) {
        // Leave a gap of one element, so that the plan does not merge this run with its neighbour.
        planned_.push_back({t->begin, t->end, ++end});
        beyond_[end].tensor = *t;
        end += t->end - t->begin;
      }
      beyond_[planned_.back().at].held.push_back(run);
    }
  }

  [[nodiscard]] detail::holding const& planned() const noexcept { return planned_; }
  //! Calls `visit` with the real destinations of a planned run. Implements tensor_map::scatter.
  void scatter(detail::reshard_run const& run, detail::tensor_map::visitor const& visit) const {
    auto const next = beyond_.upper_bound(run.to);
    if (next == beyond_.begin()) return visit(run);
    auto const& [at, whole] = *std::prev(next);
    for (std::int64_t i = 0; i < run.length; ++i) {
      auto const index = whole.tensor.new_index(run.to - at + i);
      auto const own = std::ranges::upper_bound(whole.held, index, {}, &detail::held_run::end);
      if (own != whole.held.end() && own->begin <= index)
        visit({run.source, run.target, run.from + i, own->at + index - own->begin, 1});
    }
  }

 private:
  struct whole_tensor {
    transposed_tensor tensor;
    detail::holding held;  // the parts of the tensor that the array contains
  };
  detail::holding planned_;
  // The transposed tensors, keyed by their virtual offset past the array's end.
  std::map<std::int64_t, whole_tensor> beyond_;
};

//! Builds the map from a saved job's arrays to those of `rank`, whose optimizer has the vector
//! `own`. `old` has one vector for each rank within a node of the saved job. `selected` lists the
//! tensors of `own` that are new and always sent.
[[nodiscard]] inline detail::tensor_map map_tensors(
    std::vector<placed_vector> const& old, placed_vector const& own, int rank,
    std::vector<transposed_tensor> const& transposed, std::vector<std::size_t> const& selected) {
  detail::tensor_map map;
  std::vector<std::int64_t> ends(own.lengths.size());
  std::partial_sum(own.lengths.begin(), own.lengths.end(), ends.begin());
  for (auto const t : selected) map.selected.push_back({ends.at(t) - own.lengths[t], ends[t]});
  for (auto const& part : old) {
    detail::expect(part.ranks == old[0].ranks, "load_state_dict", "the numbers of nodes differ");
    map.from.parts.push_back(part.whole());
  }
  for (int node = 0; node < old.at(0).ranks; ++node) {
    for (auto const& part : old) map.from.owned.push_back(part.shard(node));
  }
  target_array const whole(own.whole(), transposed), shard(own.shard(rank), transposed);
  map.to.parts = {whole.planned()};
  map.to.owned.resize(static_cast<std::size_t>(own.ranks));
  map.to.owned[static_cast<std::size_t>(rank)] = shard.planned();
  map.scatter = [whole, shard](detail::route how, auto const& run, auto const& visit) {
    (how == detail::route::sharded ? shard : whole).scatter(run, visit);
  };
  return map;
}

}  // namespace scape::pytorch
