// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The reports that the ranks of a checkpoint_directory exchange, so that either all of them
//! continue or all of them fail.

#include <array>
#include <cstdint>
#include <exception>
#include <string_view>

#include <scape/checkpoint_set.hpp>
#include <scape/error.hpp>

namespace scape::detail {

enum class checkpoint_outcome : std::int64_t {
  good,
  damaged,  //!< the set cannot be used
  failed    //!< the attempt failed, for example on I/O, but the set may be intact
};
//! One rank's result of a checkpoint operation, which is all-gathered.
struct checkpoint_report {
  checkpoint_outcome result = checkpoint_outcome::good;
  std::int64_t runs = 0;      // the highest run number in the folder
  std::uint64_t id = 0;       // a random id for the new run; all ranks use rank 0's
  checkpoint_set next;        // the newest complete set that has not been tried yet
  std::uint64_t balance = 0;  // this rank's term of the checksum in shared_reading.hpp
  std::uint64_t weights = 0;  // the hash of the weights that this rank is about to save from
  bool interrupted = false;   // a set saved after a failure should be tried before `next`
  bool regrouped = false;     // the ranks have changed since the run's last save
  bool is_recorded = false;   // this rank's run has begun to save
  bool has_written = false;   // this rank's file of the new set exists
  saved_residuals residuals = saved_residuals::per_rank;
  checkpoint_disk disk = checkpoint_disk::shared;
  std::array<char, 512> why = {};
};

//! Calls f(report) and returns the report, with any exception recorded in it. A checkpoint_error
//! gives the outcome `refused`, and other exceptions give `failed`.
template <class F>
checkpoint_report attempt(checkpoint_outcome refused, F const& f) {
  checkpoint_report result;
  auto const explain = [&](checkpoint_outcome as, std::exception const& e) {
    result.result = as;
    std::string_view(e.what()).copy(result.why.data(), result.why.size() - 1);
  };
  try {
    f(result);
  } catch (checkpoint_error const& e) {
    explain(refused, e);
  } catch (std::exception const& e) {
    explain(checkpoint_outcome::failed, e);
  }
  return result;
}

}  // namespace scape::detail
