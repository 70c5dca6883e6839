// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! dense_optimizer for CUDA communicators.

#include <scape/compat/dense_optimizer.hpp>
#include <scape/optim/sparse_optimizer.cuh>
