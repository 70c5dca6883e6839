// SPDX-License-Identifier: Apache-2.0
#include <scape/hierarchy/mpi.hpp>

#include "cases/damping.hpp"
#include "cases/updates.hpp"
