// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Prints warnings for the user.

#include <cstdio>
#include <string>

#include <scape/error.hpp>

namespace scape::detail {

inline void print_warning(char const* text) { std::fprintf(stderr, "Warning: %s\n", text); }

//! The function that displays warnings. The Python package installs its own when it is imported.
inline void (*show_warning)(char const* text) = &print_warning;

//! Shows a warning that names the operation and the rank in the same format as an error message.
SCAPE_COLD inline void warn(caller who, std::string const& what) {
  show_warning(error(std::string(who.operation), what, who.rank, who.size).what());
}

}  // namespace scape::detail
