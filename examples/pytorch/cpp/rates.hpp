// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The rules for falls and jumps of a learning rate, for _step/schedule_watch.py.

#include <nanobind/nanobind.h>

#include <cstdint>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

inline void bind_rates(nanobind::module_& m) {
  using detail::rate_history;
  using nanobind::arg;
  m.def("factor_after_fall", &detail::factor_after_fall, arg("last"), arg("now"));
  nanobind::class_<rate_history>(m, "RateHistory")
      .def(nanobind::init<float, std::int32_t, std::int32_t>(), arg("level") = 0.0F,
           arg("steps") = 0, arg("waits") = 0)
      .def_ro("level", &rate_history::level)
      .def_ro("steps", &rate_history::steps)
      .def_ro("waits", &rate_history::waits)
      .def("follow", &rate_history::follow, arg("rate"));
}

}  // namespace scape::pytorch
