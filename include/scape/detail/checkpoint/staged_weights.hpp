// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The weights in host memory while a checkpoint is loaded. Each replica keeps one slice, and they
//! all-gather the slices once every file has proved intact.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! One replica's slice of the loaded weights. All slices have the same length, regardless of the
//! shard boundaries, so the last ones are padded.
class staged_weights {
 public:
  staged_weights() = default;
  staged_weights(geometry const& to, int replica)
      : all_(to.runs),
        slice_((to.size() + to.ranks - 1) / to.ranks),
        own_(runs_within(all_, {replica * slice_, (replica + 1) * slice_})) {
    resize_in_huge_pages(values_, static_cast<std::size_t>(slice_));
  }

  //! The ranges of the model that this replica's slice covers, and the buffer for their values.
  [[nodiscard]] run_list const& runs() const noexcept { return own_; }
  [[nodiscard]] std::span<float> values() noexcept { return values_; }

  //! All-gathers the replicas' slices into the model's `weights`, a pointer or a tensor table.
  //! Collective and blocking.
  template <communicator C, class Weights>
  void all_gather(caller who, typename C::context_type const& ctx, C& comm,
                  Weights const& weights) const {
    using weight = pointee<Weights>;
    auto const most = piece_for(comm.size());
    for (std::int64_t first = 0; first < slice_; first += most) {
      auto const n = std::min(most, slice_ - first);
      auto const own = values_.begin() + first;
      auto const all = gather_values(who, ctx, comm, std::vector<float>(own, own + n));
      std::vector<weight> piece(static_cast<std::size_t>(n));
      for (int p = 0; p < comm.size(); ++p) {
        std::transform(all.begin() + p * n, all.begin() + (p + 1) * n, piece.begin(),
                       [](float x) { return static_cast<weight>(x); });
        auto const begin = p * slice_ + first;
        place_weights<typename C::context_type>(who, piece.data(),
                                                runs_within(all_, {begin, begin + n}), weights);
      }
    }
  }

 private:
  //! Returns how many elements each replica sends per all-gather round. To limit temporary memory,
  //! a round gathers about 1/32 of the weights, up to 16 MiB. But each round costs a trip and a
  //! message to every peer, so a replica sends 32 KiB if that limit allows.
  [[nodiscard]] std::int64_t piece_for(int replicas) const noexcept {
    constexpr std::int64_t rounds = 32, shortest = 1 << 13, longest_round = 1 << 22;
    return std::min(std::max(slice_ / rounds, shortest), longest_round / replicas + 1);
  }

  run_list all_;
  std::int64_t slice_ = 0;
  run_list own_;
  std::vector<float> values_;
};

}  // namespace scape::detail
