// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! synchronize with a cuda_context.

#include <scape/detail/cuda/runtime.cuh>
#include <scape/synchronize.hpp>
