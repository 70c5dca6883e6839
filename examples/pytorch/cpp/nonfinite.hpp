// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds Inf and NaN in a GPU's tensors. Unlike torch's reductions, it takes no memory.

#include <cstdint>
#include <utility>
#include <vector>

namespace scape::pytorch {

//! Sets the byte at `flag` to `value` if any element is an Inf or a NaN. Each tensor is given as
//! its address and its size in bytes. `exponents` masks the exponent bits in a 32-bit word, which
//! holds one or two elements. Enqueues one kernel per 128 tensors on `stream`.
void flag_nonfinite(std::vector<std::pair<std::uintptr_t, std::uintptr_t>> const& tensors,
                    std::uint32_t exponents, std::uintptr_t flag, std::uint8_t value,
                    std::uintptr_t stream);

}  // namespace scape::pytorch
