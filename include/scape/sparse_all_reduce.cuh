// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! sparse_all_reduce with a cuda_context; see sparse_reduce_scatter.cuh.

#include <scape/sparse_all_reduce.hpp>
#include <scape/sparse_reduce_scatter.cuh>
