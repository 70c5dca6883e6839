// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <string_view>

#include "cases/mask_views.hpp"
#include "support/backends.hpp"

namespace scape::testing {
namespace {

TEST_CASE_TEMPLATE("operations on views equal a reference", Backend, ALL_CONTEXTS) {
  check_mask_views<Backend>();
}

TEST_CASE("nan_policy::last ranks NaN after zero") { check_nan_last<host_backend>(); }

TEST_CASE("overlapping buffers are refused") { check_mask_overlaps<host_backend>(); }

TEST_CASE("an error knows where it was raised") {
  auto const where = argument_error("operation", "text").where();
  CHECK(where.line == __LINE__ - 1);
  CHECK(std::string_view(where.file) == __FILE__);
}

}  // namespace
}  // namespace scape::testing
