// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Option types of 0.2a's optimizers. docs/upgrading.md lists their replacements.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/compat/fields.hpp>

namespace scape {

//! As sparse_optimizer's `Wire` parameter: use sparse_optimizer_options::format.
struct wire_of_options {};

}  // namespace scape
