// SPDX-License-Identifier: Apache-2.0
//! @file
//! The standalone collectives over MPI.

#include "cases/collective_errors.hpp"
#include "cases/sparse_collectives.hpp"
