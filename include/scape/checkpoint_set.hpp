// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The types with which checkpoint_directory identifies checkpoints and describes their contents.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <compare>
#include <cstdint>
#include <string>
#include <vector>

namespace scape {

//! Identifies one checkpoint: the set of files that all ranks wrote at one step. If the files'
//! names have no run, `run` and `id` are 0, and `step` does not count skipped steps.
struct checkpoint_set {
  //! The run's number: 1 for the first run in the directory, and one higher after each load().
  std::int64_t run = 0;
  std::int64_t step = 0;  //!< number of calls of the optimizer's step(), including skipped steps
  std::uint32_t id = 0;   //!< random identifier of the run
  int ranks = 0;          //!< number of ranks in the job; 0 means that there is no checkpoint
  //! Compares all members. nvcc does not define the operator that the ordering below implies.
  friend bool operator==(checkpoint_set const&, checkpoint_set const&) = default;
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
struct loaded_checkpoint {
  checkpoint_set set;
  //! A log message that lists the newer checkpoints that were not loaded, and why. It is empty if
  //! there were none. Rank 0 also gives it as a warning.
  std::string passed_over;
  //! If the checkpoint was saved after a failure, this lists the ranks that wrote no file. The
  //! optimizer state of their shards starts afresh.
  std::vector<int> lost = {};
};

}  // namespace scape
