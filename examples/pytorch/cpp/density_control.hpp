// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The choice of a density from a link's times, for _step/link_follower.py.

#include <nanobind/nanobind.h>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

inline void bind_density_control(nanobind::module_& m) {
  using detail::density_controller;
  using nanobind::arg;
  m.attr("LINK_LAG") = detail::link_lag;
  nanobind::class_<density_controller>(m, "DensityController")
      .def(nanobind::new_([](double least, double most, bool has_delay) {
             return density_controller({least, most}, has_delay);
           }),
           arg("least"), arg("most"), arg("has_delay"))
      .def("density", &density_controller::density)
      .def(
          "add",
          [](density_controller& self, double density, double transfer, double compute) {
            self.add({density, transfer, compute});
          },
          arg("density"), arg("transfer"), arg("compute"));
}

}  // namespace scape::pytorch
