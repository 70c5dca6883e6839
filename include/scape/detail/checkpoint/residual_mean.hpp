// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Builds the state in which a rank stores only its shard of the masks and of the mean of all
//! ranks' error-feedback residuals.

#include <cstddef>
#include <cstdint>
#include <numeric>
#include <ostream>
#include <span>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/run_exchange.hpp>
#include <scape/detail/checkpoint/staged_state.hpp>
#include <scape/detail/geometry/reshard_buckets.hpp>

namespace scape::detail {

//! Returns this rank's shard of the mean of all residuals. Collective over the ranks that share the
//! node part `where`. Resharding averages residuals, so the mean is computed by resharding to an
//! imaginary one-node job whose node parts are the current shards.
template <communicator C>
[[nodiscard]] std::vector<float> residual_mean(caller who, typename C::context_type const& ctx,
                                               C& comm, geometry where,
                                               checkpoint_section const& residual,
                                               std::size_t round_bytes) {
  where.part = {};
  auto const job = with_part({}, where);
  reshard_plan const plan(job, {job.owned, job.owned});
  run_traffic traffic{std::vector<int>(job.owned.size()), residual.element, &residual};
  std::iota(traffic.holders.begin(), traffic.holders.end(), 0);
  plan.for_each_run_from(route::summed, comm.rank(),
                         [&](auto const& run) { traffic.out.push_back(run); });
  plan.for_each_run_to(route::summed, comm.rank(),
                       [&](auto const& run) { traffic.in.push_back(run); });
  std::vector<float> mean(static_cast<std::size_t>(length_of(where.owned(comm.rank()))));
  run_exchange(who, ctx, comm, traffic, round_bytes).run([&](auto const& piece, auto bytes) {
    add_residual<float>(bytes, residual.element, plan.residual_scale(), piece.source == 0,
                        reinterpret_cast<std::byte*>(mean.data() + piece.to));
  });
  return mean;
}

//! A state with state_flags::mean_residual. It owns host copies of this rank's shard of the mean
//! residual and of the masks. Its other sections point into the optimizer's memory.
class mean_state {
 public:
  //! Averages the residuals over `comm`, so it is collective. The residual must be the first
  //! section of `state`.
  template <communicator C>
  mean_state(caller who, typename C::context_type const& ctx, C& comm, geometry const& where,
             state_view const& state, std::size_t round_bytes = exchange_round_bytes)
      : mean_state(who, where, state,
                   residual_mean(who, ctx, comm, where, state.sections[0], round_bytes)) {}
  mean_state(caller who, geometry const& where, state_view state, std::vector<float> mean)
      : state_(std::move(state)), mean_(std::move(mean)) {
    state_.header.flags.mean_residual = true;
    for (auto& section : state_.sections) {
      if (section.kind == spread::summed) {
        section = {mean_section, spread::sharded, std::span(mean_)};
      } else if (section.kind == spread::masks) {
        copy_own_masks(who, where, static_cast<int>(state_.header.rank), section);
        section = {masks_section, spread::masks, std::span(masks_)};
      }
    }
  }
  mean_state(mean_state&&) noexcept = default;  // a copy's sections would refer to the original
  mean_state& operator=(mean_state&&) noexcept = default;
  ~mean_state() = default;

  void save(caller who, std::ostream& out) const {
    save_checkpoint(who, out, state_.header, state_.sections);
  }

 private:
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }

  void copy_own_masks(caller who, geometry const& where, int rank, checkpoint_section const& all) {
    auto const block = at(where.words_per_rank()) * sizeof(mask_word);
    auto const words = at(mask_words(length_of(where.owned(rank))));
    if (words == 0) return;
    for (auto first = at(rank) * block; first < all.bytes.size();
         first += at(where.ranks) * block) {
      masks_.resize(masks_.size() + words);
      all.copy(who, &masks_[masks_.size() - words], &all.bytes[first], words * sizeof(mask_word));
    }
  }

  state_view state_;
  std::vector<float> mean_;
  std::vector<mask_word> masks_;
};

}  // namespace scape::detail
