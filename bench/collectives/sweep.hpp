// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The cases of the collective benchmarks and their report, independent of the communicator.

#include <cstdint>
#include <functional>
#include <vector>

#include <scape/wire.hpp>

namespace scape::bench {

enum class collective : std::uint8_t { reduce_scatter, all_gather, all_reduce, mask_all_gather };
enum class method : std::uint8_t { dense, sparse, error_feedback };

//! One row of the report. Trivially copyable, so that rank 0 can broadcast it.
struct bench_case {
  collective kind = collective::reduce_scatter;
  method how = method::dense;
  int ranks = 0;
  std::int64_t elements = 0;  //!< a multiple of 64 * ranks, so that all shards are equal
  int calls = 0;
  int percent = 100;  //!< the density
  wire format = wire::float32;
};

//! Of one rank or of all. For all, `wrong` is the sum and the other members are maxima.
struct measurement {
  double seconds = 0;           //!< per call
  std::int64_t wire_bytes = 0;  //!< received from peers per call, through scape's communicator
  std::int64_t scratch_bytes = 0;
  std::int64_t wrong = 0;
};

//! Consumes Google Benchmark's flags and returns body(), or 1 after printing what it threw.
int bench_main(int argc, char** argv, std::function<int()> const& body);

//! SCAPE_BENCH_RANKS if it is set, or else 2, 4, 8, ... and `most`.
std::vector<int> rank_counts(int most);

//! Runs and reports the selected cases; measure(case) runs one on all its ranks. Returns the exit
//! code, which is 1 if an element was wrong or no case was selected.
int run_sweep(char const* communicator, std::vector<int> const& ranks,
              std::function<measurement(bench_case const&)> const& measure);

}  // namespace scape::bench
