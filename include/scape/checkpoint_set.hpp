// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The types with which checkpoint_directory identifies checkpoints and describes their contents.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <compare>
#include <cstddef>
#include <cstdint>
#include <string>
#include <tuple>
#include <type_traits>
#include <utility>
#include <vector>

namespace scape {

//! Identifies one checkpoint: the set of files that all ranks wrote at one step. A set written by
//! release 0.2a has run 0 and id 0, and its `step` does not count skipped steps.
struct checkpoint_set {
  //! The run's number: 1 for the first run in the directory, and one higher after each load().
  std::int64_t run = 0;
  std::int64_t step = 0;  //!< number of calls of the optimizer's step(), including skipped steps
  std::uint32_t id = 0;   //!< random identifier of the run
  int ranks = 0;          //!< number of ranks in the job; 0 means that there is no checkpoint
  //! Compares all members. For source compatibility with release 0.2a, a set initialized as `{step,
  //! ranks}` also equals any set with that step and number of ranks.
  friend constexpr bool operator==(checkpoint_set const& a, checkpoint_set const& b) noexcept {
    auto const stands_for = [](checkpoint_set const& pair, checkpoint_set const& set) {
      return pair.id == 0 && pair.ranks == 0 && set.ranks > 0 && pair.run == set.step &&
             pair.step == set.ranks;
    };
    return std::tie(a.run, a.step, a.id, a.ranks) == std::tie(b.run, b.step, b.id, b.ranks) ||
           stands_for(a, b) || stands_for(b, a);
  }
  //! Orders checkpoints from oldest to newest.
  // NOLINTNEXTLINE(modernize-use-nullptr): clang-tidy 14 misreads the defaulted comparison
  friend auto operator<=>(checkpoint_set const&, checkpoint_set const&) = default;
};

//! What checkpoint_directory::save() keeps of the error-feedback residuals.
enum class saved_residuals : std::uint8_t {
  per_rank,  //!< each rank saves its residual, so a restart on the same ranks is bitwise exact
  mean       //!< the mean residual is saved in shards, so more ranks do not enlarge a checkpoint
};

//! Says whether the ranks of a checkpoint_directory see one folder.
enum class checkpoint_disk {
  shared,   //!< All ranks see the same folder.
  per_site  //!< The ranks that see the same folder form a site, and every site keeps all files.
};

//! The result of checkpoint_directory::load(), which says from which checkpoint training resumes.
//! It supports the structured binding `auto [set, passed_over]`.
struct loaded_checkpoint {
  checkpoint_set set;
  //! A log message that lists the newer checkpoints that could not be loaded, and why. It is empty
  //! if there were none.
  std::string passed_over;

  // Deprecated: in release 0.2a, load() returned the set itself.
  std::int64_t step = set.step;
  int ranks = set.ranks;
  operator checkpoint_set const&() const noexcept { return set; }
  friend bool operator==(loaded_checkpoint const& a, loaded_checkpoint const& b) noexcept {
    return a.set == b.set;
  }
  friend auto operator<=>(loaded_checkpoint const& a, loaded_checkpoint const& b) noexcept {
    return a.set <=> b.set;
  }

  //! If the checkpoint was saved after a failure, this lists the ranks that wrote no file. The
  //! optimizer state of their shards starts afresh.
  std::vector<int> lost = {};

  template <std::size_t I>
  [[nodiscard]] auto& get() & noexcept {
    return std::get<I>(std::tie(set, passed_over));
  }
  template <std::size_t I>
  [[nodiscard]] auto& get() const& noexcept {
    return std::get<I>(std::tie(set, passed_over));
  }
  template <std::size_t I>
  [[nodiscard]] auto&& get() && noexcept {
    return std::move(get<I>());
  }
  template <std::size_t I>
  [[nodiscard]] auto&& get() const&& noexcept {
    return std::move(get<I>());
  }
};

}  // namespace scape

template <>
struct std::tuple_size<scape::loaded_checkpoint> : std::integral_constant<std::size_t, 2> {};
template <std::size_t I>
struct std::tuple_element<I, scape::loaded_checkpoint>
    : std::tuple_element<I, std::tuple<scape::checkpoint_set, std::string>> {};
