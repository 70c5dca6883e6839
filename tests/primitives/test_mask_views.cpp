// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include "cases/mask_views.hpp"
#include "support/backends.hpp"

namespace scape::testing {
namespace {

TEST_CASE_TEMPLATE("operations on views equal a reference", Backend, ALL_CONTEXTS) {
  check_mask_views<Backend>();
}

TEST_CASE("nan_policy::last ranks NaN after zero") { check_nan_last<host_backend>(); }

TEST_CASE("overlapping buffers are refused") { check_mask_overlaps<host_backend>(); }

}  // namespace
}  // namespace scape::testing
