// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block quantization by a warp: the values of one window into a message and back.

#include <cub/warp/warp_reduce.cuh>

#include <cstddef>
#include <cstdint>

#include <scape/detail/cuda/windows.cuh>
#include <scape/wire.hpp>

namespace scape::detail::cuda {

struct larger {
  __device__ std::uint32_t operator()(std::uint32_t a, std::uint32_t b) const { return max(a, b); }
};
//! The largest x of the warp, on all its lanes.
[[nodiscard]] __device__ inline std::uint32_t warp_max(std::uint32_t x) {
#if __CUDA_ARCH__ >= 800
  return __reduce_max_sync(~0U, x);
#else
  cub::WarpReduce<std::uint32_t>::TempStorage unused;  // a whole warp reduces with shuffles
  return __shfl_sync(~0U, cub::WarpReduce<std::uint32_t>(unused).Reduce(x, larger{}), 0);
#endif
}

//! Shared memory for the code_writer of each warp of a block.
using code_rooms = std::uint8_t[window_threads / warp_size][window_length + 1];

//! Codes of a window's set elements on their way into a message; 4-bit ones in pairs.
template <class Code>
class code_writer {
 public:
  //! `room` is the warp's own, window_length + 1 codes.
  __device__ code_writer(warp_window const& w, std::byte* message, std::uint8_t* room)
      : w_(w), codes_(message + w.place * Code::bits / 8), room_(room) {}
  __device__ void put(int rank, typename Code::type code) {
    if constexpr (Code::bits == 4) {
      room_[rank] = code;
    } else {
      reinterpret_cast<typename Code::type*>(codes_)[rank] = code;
    }
  }
  __device__ void finish() {
    if constexpr (Code::bits == 4) {
      if (w_.lane == 0) room_[w_.count] = 0;
      __syncwarp();
      for (int i = w_.lane; i < (w_.count + 1) / 2; i += warp_size) {
        int const even = 2 * i;
        codes_[i] = static_cast<std::byte>(room_[even] | room_[even + 1] << 4);
      }
      __syncwarp();
    }
  }

 private:
  warp_window const& w_;
  std::byte* codes_;
  std::uint8_t* room_;
};

template <class Code>
[[nodiscard]] __device__ float read_value(std::byte const* message, std::int64_t place,
                                          std::uint32_t scale) {
  if constexpr (Code::bits == 4) {
    auto const pair = static_cast<std::uint8_t>(message[place / 2]);
    return Code::decode(static_cast<std::uint8_t>(place % 2 == 0 ? pair & 15 : pair >> 4), scale);
  } else {
    return Code::decode(reinterpret_cast<typename Code::type const*>(message)[place], scale);
  }
}
template <class Code>
[[nodiscard]] __device__ std::uint32_t read_scale(std::byte const* message, std::int64_t scales,
                                                  std::int64_t window) {
  return Code::scaled ? static_cast<std::uint32_t>(message[scales + window]) : 0U;
}

template <class Code>
[[nodiscard]] __device__ std::uint32_t write_scale(warp_window const& w, std::uint32_t largest,
                                                   std::byte* message, std::int64_t scales) {
  if constexpr (!Code::scaled) return 0;
  auto const scale = Code::scale_of(warp_max(largest));
  if (w.lane == 0) message[scales + w.index] = static_cast<std::byte>(scale);
  return scale;
}

}  // namespace scape::detail::cuda
