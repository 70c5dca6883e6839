// SPDX-License-Identifier: Apache-2.0
// The communicators' common cases, and the standalone collectives, over Gloo.
#include "cases/collectives.hpp"

#include "cases/collective_errors.hpp"
#include "cases/sparse_collectives.hpp"
