// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The division of a batch by speeds, for _step/division.py and _step/stopwatch.py.

#include <nanobind/nanobind.h>
#include <nanobind/stl/vector.h>

#include <cstdint>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

inline void bind_division(nanobind::module_& m) {
  using detail::batch_divider;
  using detail::typical_time;
  using nanobind::arg;
  using counts = std::vector<std::int64_t>;
  m.attr("DIVISION_LAG") = detail::division_lag;
  nanobind::class_<batch_divider>(m, "BatchDivider")
      .def(nanobind::init<>())
      .def(
          "by_speeds",
          [](batch_divider& self, std::int64_t total, std::vector<double> const& speeds,
             counts const& least) {
            auto const found = self.by_speeds(total, speeds, least);
            return counts(found.begin(), found.end());
          },
          arg("total"), arg("speeds"), arg("least"))
      .def(
          "by_times",
          [](batch_divider& self, std::int64_t total, std::vector<double> const& seconds) {
            auto const found = self.by_times(total, seconds);
            return counts(found.begin(), found.end());
          },
          arg("total"), arg("seconds"))
      .def("count_step", &batch_divider::count_step);
  nanobind::class_<typical_time>(m, "TypicalTime")
      .def(nanobind::init<>())
      .def("add", &typical_time::add, arg("seconds"))
      .def("skip", &typical_time::skip)
      .def("seconds", &typical_time::seconds);
}

}  // namespace scape::pytorch
