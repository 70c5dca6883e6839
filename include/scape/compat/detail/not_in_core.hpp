// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Refuses a header of compat/ in core mode.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#if defined(SCAPE_NO_DEPRECATED)
#error "this scape header is deprecated, and SCAPE_NO_DEPRECATED is defined; see docs/upgrading.md"
#endif
