// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sampling of long parameter sweeps, for runs under a sanitizer or an emulator.

#include <cstdint>
#include <cstdlib>
#include <limits>
#include <stdexcept>
#include <string>

namespace scape::testing {

//! The points of one sweep. All of them run, unless the environment has SCAPE_TEST_SAMPLE=n: then
//! the first does, and about one in n. Every object picks the same ones, so that ranks agree.
//! SCAPE_TEST_OFFSET=0 to n - 1 picks other points each, which together are all.
class sweep {
 public:
  //! Call it once per point.
  [[nodiscard]] bool skips() {
    // Multiples of the golden ratio spread evenly over nested loops of any length.
    auto const position = point_ * 0x9e3779b9U - start_;
    return point_++ != 0 && position > limit_;
  }

 private:
  static std::uint32_t setting(char const* name, std::uint32_t least, std::uint32_t most) {
    char const* const text = std::getenv(name);
    if (text == nullptr) return least;
    char* end = nullptr;
    auto const n = std::strtol(text, &end, 10);
    if (*end != '\0' || n < least || n > most) {
      throw std::invalid_argument(std::string(name) + " must be an integer from " +
                                  std::to_string(least) + " to " + std::to_string(most));
    }
    return static_cast<std::uint32_t>(n);
  }

  std::uint32_t point_ = 0;
  std::uint32_t sample_ = setting("SCAPE_TEST_SAMPLE", 1, 1000);
  std::uint32_t limit_ = std::numeric_limits<std::uint32_t>::max() / sample_;
  std::uint32_t start_ = setting("SCAPE_TEST_OFFSET", 0, sample_ - 1) * (limit_ + 1);
};

}  // namespace scape::testing
