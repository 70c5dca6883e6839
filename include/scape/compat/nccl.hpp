// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The deprecated names of comm/nccl.hpp, which includes this file.

#ifdef SCAPE_NO_DEPRECATED
#error "scape/compat/nccl.hpp is deprecated, and SCAPE_NO_DEPRECATED is defined"
#endif

#include <scape/comm/nccl.hpp>
#include <scape/config.hpp>

namespace scape {

using nccl_operations SCAPE_DEPRECATED("use scape::nccl_communicator") = nccl_communicator;

}  // namespace scape
