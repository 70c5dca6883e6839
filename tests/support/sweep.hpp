// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sampling of long parameter sweeps, for runs under a sanitizer or an emulator.

#include <cstdint>
#include <cstdlib>
#include <limits>
#include <stdexcept>

namespace scape::testing {

//! The points of one sweep. All of them run, unless the environment has SCAPE_TEST_SAMPLE=n: then
//! the first does, and about one in n. Every object picks the same ones, so that ranks agree.
class sweep {
 public:
  //! Call it once per point.
  [[nodiscard]] bool skips() {
    // Multiples of the golden ratio spread evenly over nested loops of any length.
    return point_++ * 0x9e3779b9U > limit_;
  }

 private:
  static std::uint32_t sample() {
    char const* const text = std::getenv("SCAPE_TEST_SAMPLE");
    if (text == nullptr) return 1;
    char* end = nullptr;
    auto const n = std::strtol(text, &end, 10);
    if (*end != '\0' || n < 1 || n > 1000) {
      throw std::invalid_argument("SCAPE_TEST_SAMPLE must be an integer from 1 to 1000");
    }
    return static_cast<std::uint32_t>(n);
  }

  std::uint32_t point_ = 0;
  std::uint32_t limit_ = std::numeric_limits<std::uint32_t>::max() / sample();
};

}  // namespace scape::testing
