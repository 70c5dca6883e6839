// SPDX-License-Identifier: Apache-2.0
// The same program on GPUs.
#include <scape/hierarchy/host_staged.hpp>
#include <scape/scape.cuh>

#include "train.cpp"  // NOLINT(bugprone-suspicious-include): one source serves both programs
