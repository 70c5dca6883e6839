// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! CUDA's own 16-bit floats as gradients and weights.

#include <cuda_bf16.h>
#include <cuda_fp16.h>

#include <type_traits>

#include <scape/float16.hpp>

namespace scape::detail {

template <>
inline constexpr bool is_16_bit_float<__half> = true;
template <>
inline constexpr bool is_16_bit_float<__nv_bfloat16> = true;
template <>
inline constexpr bool has_half_range<__half> = true;

}  // namespace scape::detail
