// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Catches a sparse_all_gather that would destroy the new weights that a rebuild has written.

#include <scape/error.hpp>

namespace scape::detail {

//! Where this thread's last single_buffer_moment_rebuild wrote its weights, until they are
//! gathered.
inline thread_local void const* rebuilt_weights = nullptr;

//! Throws argument_error if `values` are a rebuild's new weights, unless the gather
//! `keeps_weights`.
inline void expect_gather_fits_rebuild(caller who, void const* values, bool keeps_weights) {
  if (values == nullptr || values != rebuilt_weights) return;
  expect(keeps_weights, who,
         "the values are new weights from single_buffer_moment_rebuild, which this call would add "
         "to the old ones or quantize whole; pass the rebuild's `updated` with gather_mode::delta");
  rebuilt_weights = nullptr;
}

}  // namespace scape::detail
