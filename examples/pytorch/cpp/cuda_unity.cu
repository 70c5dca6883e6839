// SPDX-License-Identifier: Apache-2.0
// A manual unity build, so that CUDA's headers are parsed only once. CMake supports unity builds
// for CUDA only from version 3.31 on.
#include "make_optimizer.cu"  // NOLINT(bugprone-suspicious-include)
#include "nonfinite.cu"       // NOLINT(bugprone-suspicious-include)
