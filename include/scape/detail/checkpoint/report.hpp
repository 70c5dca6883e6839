// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the ranks of a checkpoint_directory tell each other, so that all go on or fail alike.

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
  failed    //!< nothing is known of it
};
//! What a rank tells the others.
struct checkpoint_report {
  checkpoint_outcome result = checkpoint_outcome::good;
  std::int64_t runs = 0;      // the greatest number of one in the folder
  std::uint64_t id = 0;       // for the new one; that of rank 0 counts
  checkpoint_set next;        // the newest complete set that is untried
  std::uint64_t balance = 0;  // see shared_reading.hpp
  bool interrupted = false;   // such a set comes before `next`
  saved_residuals residuals = saved_residuals::per_rank;
  std::array<char, 512> why = {};
};

//! Calls f(checkpoint_report&) and reports what it throws; a checkpoint_error as `refused`.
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
