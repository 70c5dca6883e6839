// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Tells the user of something that is no error.

#include <cstdio>
#include <string>

#include <scape/error.hpp>

namespace scape::detail {

inline void print_warning(char const* text) { std::fprintf(stderr, "Warning: %s\n", text); }

//! The Python package replaces it when it is imported.
inline void (*show_warning)(char const* text) = &print_warning;

//! With the operation and the rank, as an error's message has them.
SCAPE_COLD inline void warn(caller who, std::string const& what) {
  show_warning(error(std::string(who.operation), what, who.rank, who.size).what());
}

}  // namespace scape::detail
