// SPDX-License-Identifier: Apache-2.0
#include <scape/hierarchy/mpi.hpp>

#include "cases/boost.hpp"
#include "cases/damping.hpp"
#include "cases/micro_batches.hpp"
#include "cases/rate_falls.hpp"
#include "cases/rate_jumps.hpp"
#include "cases/shares.hpp"
#include "cases/warm_up.hpp"
