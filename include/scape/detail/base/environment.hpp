// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads environment variables.

#include <cstdlib>
#include <string>

namespace scape::detail {

//! Returns an environment variable, or an empty string if it is not set.
[[nodiscard]] inline std::string environment_variable(char const* name) {
  auto const* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

}  // namespace scape::detail
