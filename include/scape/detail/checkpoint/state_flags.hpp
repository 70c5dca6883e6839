// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The flags in the header of a saved optimizer state.

#include <cstdint>

namespace scape::detail {

struct state_flags {
  //! The file has only the rank's shard of each mask, and of the mean of all ranks' residuals.
  bool mean_residual = false;
  //! The state is that after a failed step. The file has only the rank's shard of each mask, and no
  //! delayed update. The ranks' step counts may differ, and lost ranks have no file.
  bool interrupted = false;
  bool warms_up = false;  //!< The run has damping and a sparsity warm-up.

  [[nodiscard]] bool has_all_masks() const noexcept { return !mean_residual && !interrupted; }

  [[nodiscard]] std::uint64_t bits() const noexcept {
    return (mean_residual ? 1U : 0U) | (interrupted ? 2U : 0U) | (warms_up ? 4U : 0U);
  }
  //! Reads what bits() returned. Throws checkpoint_error for flags that no state has.
  template <class Reader>
  [[nodiscard]] static state_flags read(Reader& from) {
    auto const stored = from.value(std::uint64_t{});
    state_flags const flags{(stored & 1U) != 0, (stored & 2U) != 0, (stored & 4U) != 0};
    if (flags.bits() != stored || (flags.mean_residual && flags.interrupted))
      from.fail("the flags in the file are unknown; it is damaged, or a later release wrote it");
    return flags;
  }
};

}  // namespace scape::detail
