// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Dense and sparse steps over MPI, timed, and what the cost model says.

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include <scape/comm/mpi.hpp>

#include "results.hpp"

namespace network {

struct settings {
  std::string link = "?";
  std::int64_t elements = std::int64_t{1} << 24;
  std::vector<double> densities = {0.1, 0.04};  //!< besides dense
  // There is a sparse run for each combination of these with a density.
  std::vector<std::int64_t> buckets = {0}, delays = {0};
  std::vector<double> max_norms = {0};
  double compute = 0;  //!< milliseconds of a sleep that stands for forward and backward
  int steps = 8;
  double seconds = 20;  //!< of one run, after which fewer steps will do
};

//! Collective. Calls done() after each run.
void measure(scape::mpi_communicator& comm, settings const& s,
             std::function<void(measurement const&)> const& done);

}  // namespace network
