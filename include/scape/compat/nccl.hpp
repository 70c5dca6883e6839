// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The deprecated names of comm/nccl.hpp, which includes this file.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/comm/nccl.hpp>
#include <scape/config.hpp>

namespace scape {

using nccl_operations SCAPE_DEPRECATED("use scape::nccl_communicator") = nccl_communicator;

}  // namespace scape
