// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The name of arena in 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/workspace.hpp>

namespace scape {

using carver SCAPE_DEPRECATED("use scape::arena") = arena;

}  // namespace scape
