// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! NVTX ranges around the phases of a step, if the toolkit has the header-only NVTX 3. Define
//! SCAPE_NO_NVTX in all translation units to leave them out.

#include <scape/context/cuda.hpp>
#include <scape/detail/base/phase.hpp>

// The NVTX 3 header does not compile if an older NVTX header was included before it.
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
