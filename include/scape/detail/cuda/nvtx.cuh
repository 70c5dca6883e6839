// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! NVTX ranges around the phases of a step, if the toolkit has the header-only NVTX 3. Define
//! SCAPE_NO_NVTX in all translation units to leave them out.

#include <scape/context/cuda.hpp>
#include <scape/detail/base/phase.hpp>

// NVTX 3 and the older <nvToolsExt.h> do not compile together, in either order. If the older one
// came first, the ranges are left out. A program must not include it later.
#if __has_include(<nvtx3/nvToolsExt.h>) && !defined(SCAPE_NO_NVTX) && (!defined(NVTX_VERSION) || NVTX_VERSION >= 3)
#include <nvtx3/nvToolsExt.h>

template <>
struct scape::detail::phase<scape::cuda_context> {
  explicit phase(char const* name) noexcept { nvtxRangePushA(name); }
  phase(phase const&) = delete;
  phase& operator=(phase const&) = delete;
  ~phase() { nvtxRangePop(); }
};
#endif
