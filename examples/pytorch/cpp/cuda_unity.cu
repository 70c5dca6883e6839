// SPDX-License-Identifier: Apache-2.0
// One translation unit parses CUDA's headers once. CMake does that for CUDA only from 3.31 on.
#include "make_optimizer.cu"  // NOLINT(bugprone-suspicious-include)
#include "nonfinite.cu"       // NOLINT(bugprone-suspicious-include)
