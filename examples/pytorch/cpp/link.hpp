// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Declares the function with which module.cpp registers the bindings of link.cpp.

#include <nanobind/nanobind.h>

namespace scape::pytorch {

void bind_link(nanobind::module_& m);

}  // namespace scape::pytorch
