// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! direction_damping with a cuda_context. Storage and vectors are device memory. A pass takes one
//! launch per 128 matrices of a similar width, and observe() one more.

#include <scape/detail/cuda/damped_change.cuh>
#include <scape/detail/cuda/damping.cuh>
#include <scape/detail/cuda/float16.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/cuda/seal.cuh>
#include <scape/direction_damping.hpp>
