// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Keeps the results of rules that derive from `adams`.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/optim/adams.hpp>

namespace scape {

//! As the rule of an optimizer or a primitive, adams has bounded staleness. Rules that derive from
//! it do not inherit that.
template <>
struct detail::recipe<adams> {
  using type = with_bounded_staleness<adams>;
};

}  // namespace scape
