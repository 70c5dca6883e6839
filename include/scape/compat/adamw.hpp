// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! `adamw` as the class that rules of earlier releases derive from.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/compat/observing_adamw.hpp>
#include <scape/optim/adamw.hpp>

namespace scape {

//! As the rule of an optimizer or a primitive, this selects single_buffer_adamw. Its members are
//! observing_adamw's, so that rules which call or inherit them keep their results.
struct adamw : observing_adamw {};

template <>
struct detail::recipe<adamw> {
  using type = single_buffer_adamw;
};

}  // namespace scape
