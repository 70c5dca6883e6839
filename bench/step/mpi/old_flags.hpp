// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The flags of release 0.2a, which --help leaves out.

#include <optional>

#include <scape/comm/mpi.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>

#include "step_function.hpp"
#include "support/command_line.hpp"

namespace network {

struct old_flags {
  double compute_share = 0;  //!< in place of --compute: that share of the dense step
  std::optional<int> wire;   //!< bytes of a value of the sparse runs: 4, or 2 for bfloat16
  int lag = 1;               //!< of the sparse runs
  bool masks = true, no_masks = false;

  //! If not, masks are made but not gathered, to see what the gather costs.
  [[nodiscard]] bool gathers_masks() const noexcept { return masks && !no_masks; }
  //! After --compute.
  void add_to(support::command_line& options);
  //! Sets the wire format and the lag of a sparse run.
  void apply(scape::sparse_optimizer_options& options) const;
};

//! As make_step(), but only the first masks are gathered, so the ranks' weights diverge.
[[nodiscard]] step_function make_step_without_masks(scape::mpi_communicator& comm,
                                                    scape::layout const& layout,
                                                    scape::sparse_optimizer_options const& options);

}  // namespace network
