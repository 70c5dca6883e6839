// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block quantization by a warp: encodes the selected values of one window (quantization block)
//! into a message, and decodes them.

#include <cub/warp/warp_reduce.cuh>

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/detail/arithmetic/outliers.hpp>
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

//! The largest magnitude_bits of value(r) over the window's selected values, on all lanes.
template <class Value>
[[nodiscard]] __device__ std::uint32_t largest_magnitude(warp_window const& w, Value const& value) {
  std::uint32_t largest = 0;
  w.for_each_value([&](int r) { largest = max(largest, magnitude_bits(value(r))); });
  return warp_max(largest);
}

//! Clips the outliers among a window's values in place. value(r) must return a float&, and is
//! called on lane r mod 32. `largest` is the largest magnitude_bits before clipping; returns the
//! one after.
template <class Code, class Value>
__device__ std::uint32_t clip_outliers(warp_window const& w, Value const& value,
                                       std::uint32_t largest) {
  auto const limit = outlier_limit<Code>(largest, [&](std::uint32_t threshold) {
    outlier_census own;
    w.for_each_value([&](int r) { own.add(value(r), threshold); });
#pragma unroll 1
    for (int step = warp_size / 2; step > 0; step /= 2)
      own.excess += __shfl_xor_sync(~0U, own.excess, step);
    return outlier_census{warp_max(own.largest_below), own.excess};
  });
  w.for_each_value([&](int r) { value(r) = clipped(value(r), limit); });
  return limit;
}

//! Returns, on all lanes, the ternary quantization scale that best fits the window's values
//! value(r).
template <class Value>
[[nodiscard]] __device__ std::uint32_t fitted_scale(warp_window const& w, Value const& value,
                                                    std::uint32_t top) {
  ternary_code::fit fit{top};
  w.for_each_value([&](int r) { fit.add(value(r)); });
#pragma unroll 1
  for (int step = warp_size / 2; step > 0; step /= 2) {
    for (auto& gain : fit.gains) gain += __shfl_xor_sync(~0U, gain, step);
  }
  return fit.best();
}

//! Stores the 2-bit code of the window's r-th value; all lanes must call it. A half warp's 16 codes
//! span up to two 32-bit words. Partly covered words are shared, and so are written atomically.
__device__ inline void store_2_bits(warp_window const& w, int r, unsigned code,
                                    std::byte* message) {
  constexpr int per_word = 16;
  auto const within = r % per_word, first = r - within;
  code <<= 2 * within;
#pragma unroll
  for (int step = per_word / 2; step > 0; step /= 2) code |= __shfl_xor_sync(~0U, code, step);
  if (within > 1 || first >= w.count) return;
  auto const part = [&](std::uint64_t bits) {
    return static_cast<unsigned>(bits << 2 * (w.place % per_word) >> 32 * within);
  };
  auto const own = part((std::uint64_t{1} << 2 * min(per_word, w.count - first)) - 1);
  auto* const word = reinterpret_cast<unsigned*>(message) + (w.place + first) / per_word + within;
  if (own == ~0U) {
    *word = part(code);
  } else if (own != 0) {
    atomicAnd(word, ~own);
    atomicOr(word, part(code));
  }
}

//! Quantizes value(r) for the window's selected values into the shard's message, and calls
//! sent(r, what the receiver decodes). Both run on lane r mod 32. Needs w.count > 0. Returns the
//! scale. With `clips_outliers`, value(r) must return a float&.
template <class Code, class Value, class Sent>
__device__ std::uint32_t encode_window(warp_window const& w, shard_entry const& shard,
                                       Value const& value, Sent const& sent,
                                       [[maybe_unused]] bool clips_outliers = false) {
  std::uint32_t scale = 0;
  if constexpr (Code::scaled) {
    auto largest = largest_magnitude(w, value);
    if constexpr (std::is_same_v<decltype(value(0)), float&>) {
      if (clips_outliers && largest >= least_outlier)
        largest = clip_outliers<Code>(w, value, largest);
    }
    scale = Code::scale_of(largest);
    if constexpr (Code::bits == 2) {
      if (Code::is_fitted(largest)) scale = fitted_scale(w, value, scale);
    }
    if (w.lane == 0) shard.message[shard.scales + w.index] = static_cast<std::byte>(scale);
  }
  [[maybe_unused]] auto* const codes =
      reinterpret_cast<typename Code::type*>(shard.message + (w.place >> 1) * (Code::bits / 4));
#pragma unroll 1
  for (int r = w.lane; r - w.lane < w.count; r += warp_size) {
    typename Code::type code = 0;
    if (r < w.count) {
      code = Code::encode(value(r), scale);
      sent(r, Code::decode(code, scale));
      if constexpr (Code::bits > 4) codes[r] = code;
    }
    if constexpr (Code::bits == 2) {
      store_2_bits(w, r, code, shard.message);
    } else if constexpr (Code::bits == 4) {
      auto const pair = code | __shfl_down_sync(~0U, unsigned{code}, 1) << 4;
      if (r < w.count && (r & 1) == 0) codes[r >> 1] = static_cast<std::uint8_t>(pair);
    }
  }
  return scale;
}

//! Loads and decodes the quantized values at offsets 2 * pair and 2 * pair + 1 of a message. Both
//! always belong to the same window, so they share a scale.
template <class Code>
class code_pair {
 public:
  code_pair() = default;
  //! `scale`: the offset of the window's scale in the message.
  __device__ code_pair(std::byte const* message, std::int64_t pair, std::int64_t scale)
      : codes_(reinterpret_cast<codes const*>(message)[Code::bits == 2 ? pair >> 1 : pair]),
        scale_(Code::scaled ? static_cast<std::uint32_t>(message[scale]) : 0U) {
    if constexpr (Code::bits == 2) codes_.at[0] >>= 4 * (pair & 1);
  }

  [[nodiscard]] __device__ float value(int which) const {
    if constexpr (Code::bits <= 4) {
      auto const code = codes_.at[0] >> (Code::bits * which) & ((1 << Code::bits) - 1);
      return Code::decode(static_cast<std::uint8_t>(code), scale_);
    } else {
      return Code::decode(which == 0 ? codes_.at[0] : codes_.at[1], scale_);
    }
  }

 private:
  struct alignas((Code::bits + 3) / 4) codes {
    typename Code::type at[Code::bits <= 4 ? 1 : 2];
  };
  codes codes_;
  std::uint32_t scale_;
};

//! Decodes the window's values from the shard's message into the warp's shared memory, and
//! synchronizes the warp.
template <class Code>
[[nodiscard]] __device__ float const* decode_window(warp_window const& w,
                                                    shard_entry const& shard) {
  auto* const values = window_room<float>();
  auto const load = [&](int pair) {
    return code_pair<Code>(shard.message, (w.place >> 1) + pair, shard.scales + w.index);
  };
  auto const store = [&](int pair, code_pair<Code> const& codes) {
    reinterpret_cast<float2*>(values)[pair] = {codes.value(0), codes.value(1)};
  };
  int pair = w.lane;
#pragma unroll 1
  for (; 2 * (pair + warp_size) < w.count; pair += 2 * warp_size) {  // two loads in flight
    auto const first = load(pair), second = load(pair + warp_size);
    store(pair, first);
    store(pair + warp_size, second);
  }
  if (2 * pair < w.count) store(pair, load(pair));
  __syncwarp();
  return values;
}

}  // namespace scape::detail::cuda
