// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The name of the concept `score` in 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/concepts.hpp>

namespace scape {

//! Deprecated name of `score`.
template <class F>
concept statistic = score<F>;

}  // namespace scape
