// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The element types and operators that NCCL reduces.

#include <cuda_bf16.h>
#include <cuda_fp16.h>
#include <nccl.h>

#include <concepts>
#include <functional>

#include <scape/concepts.hpp>
#include <scape/float16.hpp>

namespace scape::detail {

//! Returns the NCCL data type for T, or ncclNumTypes if NCCL does not support T.
template <class T>
constexpr ncclDataType_t nccl_type() noexcept {
  if constexpr (std::same_as<T, float>) {
    return ncclFloat32;
  } else if constexpr (std::same_as<T, double>) {
    return ncclFloat64;
  } else if constexpr (std::same_as<T, float16> || std::same_as<T, __half>) {
    return ncclFloat16;
  } else if constexpr (std::same_as<T, bfloat16> || std::same_as<T, __nv_bfloat16>) {
    return ncclBfloat16;
  } else if constexpr (std::integral<T> && !std::same_as<T, bool>) {
    constexpr bool is_signed = std::signed_integral<T>;
    if constexpr (sizeof(T) == 1) return is_signed ? ncclInt8 : ncclUint8;
    if constexpr (sizeof(T) == 4) return is_signed ? ncclInt32 : ncclUint32;
    if constexpr (sizeof(T) == 8) return is_signed ? ncclInt64 : ncclUint64;
  }
  return ncclNumTypes;
}

//! Lists the reductions that NCCL supports: sum and maximum. ncclMax uses fmaxf, fmax or __hmax,
//! which match scape::maximum in that they ignore NaN and put +0 above -0.
struct nccl_reductions {
  template <class T, class Op>
  static constexpr bool supports = nccl_type<T>() != ncclNumTypes &&
                                   (std::same_as<Op, std::plus<>> ||
                                    std::same_as<Op, std::plus<T>> || std::same_as<Op, maximum>);
};

}  // namespace scape::detail
