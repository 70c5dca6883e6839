// SPDX-License-Identifier: Apache-2.0
//! @file
//! The structs, as a release that has appended a field reads and writes them.

#include <scape/detail/c/structs.hpp>

#include <array>
#include <cstddef>

#include "trainer.h"

namespace scape::testing::c_structs {

using detail::c::c_struct;
static_assert(sizeof(void*) != 8 || (c_struct<scape_settings>::first_size == 139 &&
                                     c_struct<scape_tensor>::first_size == 88 &&
                                     c_struct<scape_report>::first_size == 40));

struct earlier {
  std::size_t size, value;
};
struct later {
  std::size_t size, value, appended;
};

}  // namespace scape::testing::c_structs

template <>
struct scape::detail::c::c_struct<scape::testing::c_structs::later> {
  static constexpr auto first_size = sizeof(testing::c_structs::earlier);
  static constexpr auto initializer = "its macro";
};

void test_appended_field() {
  using namespace scape::testing::c_structs;
  using namespace scape::detail::c;
  std::array<earlier, 3> list = {{{sizeof(earlier), 5}, {sizeof(earlier), 6}, {sizeof(later), 7}}};
  auto const read = [&](std::size_t count) {
    return read_structs("test", list.data(), count, "entry", later{0, 0, 9});
  };
  auto const two = read(2);
  expect_true(two[0].value == 5 && two[1].value == 6 && two[1].appended == 9,
              "the caller's fields, and the default of the appended one");
  list[1].size = sizeof(later);
  expect_status(status_of([&] { (void)read(2); }), SCAPE_BAD_ARGUMENT,
                "differs from that of entry 0");

  write_struct("test", &list[1], sizeof(earlier), "entry", later{0, 8, 0});
  expect_true(
      list[1].size == sizeof(earlier) && list[1].value == 8 && list[2].size == sizeof(later),
      "nothing written beyond the caller's struct");
}
