// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The one traversal of a shard under its mask. A warp takes a window of 512 elements. Its lanes
//! run over the selected values, over 128-bit vectors, or over rows: row r is the 32 elements from
//! 32 r.

#include <cub/warp/warp_scan.cuh>

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/mask_scan.cuh>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail::cuda {

inline constexpr int window_threads = 256;
inline constexpr int window_warps = window_threads / warp_size;
inline constexpr int window_rows = static_cast<int>(window_length) / warp_size;

//! One shard of a masked_shards, with its message.
struct shard_entry {
  std::int64_t length = 0;
  std::byte* message = nullptr;
  std::int64_t scales = 0;  //!< their offset in the message
  int number = 0;
  std::int64_t begin = 0;
  std::int64_t packed = 0;  //!< set bits before it
};

//! Shards as a kernel parameter, which a graph captures by value. It fits the 32764 bytes that
//! CUDA allows from 12.1 on. Declare it __grid_constant__, or every thread may get a copy.
struct shard_table {
  static constexpr int capacity = 1024;
  static constexpr std::int64_t scales_unit = 16;
  int first = 0;
  int count = 0;
  int own = -1;  //!< this rank's shard
  std::int64_t begin[capacity + 1] = {};
  std::int64_t packed[capacity + 1] = {};
  std::byte* message[capacity] = {};
  std::uint32_t scales[capacity] = {};  //!< in scales_unit bytes

  //! The shard of this thread block.
  [[nodiscard]] __device__ shard_entry current() const {
    auto const s = static_cast<int>(blockIdx.y);
    return {begin[s + 1] - begin[s],
            message[s],
            scales[s] * scales_unit,
            first + s,
            begin[s],
            packed[s]};
  }
};

//! Of a window of a shard's mask, the 16 bits from 16 times the lane on; 0 past the shard's end.
[[nodiscard]] __device__ inline unsigned lane_bits(mask_word const* mask, std::int64_t length,
                                                   int window) {
  auto const at = std::int64_t{window} * warp_size + lane_index();
  return at * window_rows < length ? reinterpret_cast<std::uint16_t const*>(mask)[at] : 0U;
}

//! The calling warp's shared memory for a window of T. A kernel has one per type.
template <class T>
[[nodiscard]] __device__ T* window_room() {
  __shared__ __align__(16) T rooms[window_warps][window_length];
  return rooms[warp_index()];
}

//! One lane's view of a window. All lanes call from(), of_row() and list() together.
struct warp_window {
  int index;            //!< in the shard
  std::int64_t begin;   //!< in the shard
  int length;           //!< up to 512
  std::int64_t place;   //!< of its first value in a message
  std::int64_t packed;  //!< set bits of the shard before it
  int count;            //!< set bits
  unsigned bits;        //!< lane_bits() of the mask
  int before;           //!< set bits before those
  int lane;

  struct slice {
    unsigned bits;
    int rank;  //!< set bits of the window before them
  };
  //! The N bits from `offset` on. N divides both 16 and the offset.
  template <int N>
  [[nodiscard]] __device__ slice from(int offset) const {
    auto const both = __shfl_sync(~0U, static_cast<unsigned>(before) << 16 | bits, offset >> 4);
    auto const shift = offset & 15;
    return {both >> shift & ((1U << N) - 1U),
            static_cast<int>(both >> 16) + __popc(both & ((1U << shift) - 1U))};
  }

  //! This lane's element of a row, in the shard.
  [[nodiscard]] __device__ std::int64_t element(int row) const {
    return begin + (row * warp_size + lane);
  }
  [[nodiscard]] __device__ bool inside(int row) const { return row * warp_size + lane < length; }
  [[nodiscard]] __device__ slice of_row(int row) const { return from<1>(row * warp_size + lane); }

  //! Lists the offsets of the set bits in the warp's shared memory, and synchronizes the warp.
  [[nodiscard]] __device__ std::uint16_t const* list() const {
    auto* const offsets = window_room<std::uint16_t>();
    if (count == window_length) {  // the general loop would have bank conflicts
      for_each_value([&](int r) { offsets[r] = static_cast<std::uint16_t>(r); });
    } else {
      auto* next = offsets + before;
      for (auto rest = bits; rest != 0; rest &= rest - 1) {
        *next++ =
            static_cast<std::uint16_t>(lane * window_rows + __ffs(static_cast<int>(rest)) - 1);
      }
    }
    __syncwarp();
    return offsets;
  }
  //! Calls f(r) for the r-th selected value, on lane r mod 32.
  template <int Unroll = 1, class F>
  __device__ void for_each_value(F const& f) const {
#pragma unroll Unroll
    for (int r = lane; r < count; r += warp_size) f(r);
  }
};

//! Calls f(warp_window) for the windows first, first + step, ... below `last`. The mask is loaded
//! one window ahead, so that f's loads do not wait for it.
template <class F>
__device__ void for_each_window(shard_entry const& shard, ranked_mask const& mask, int first,
                                int last, int step, F const& f) {
  if (first >= last) return;
  prefix_reader const prefix(mask, shard.number);
  auto const* const words = mask.of_shard(shard.number);
  auto next_bits = lane_bits(words, shard.length, first);
  auto next_sums = prefix.load(first);
#pragma unroll 1
  for (int index = first; index < last; index += step) {
    auto const start = prefix.start(index, next_sums);
    auto const begin = index * window_length;
    auto const length = static_cast<int>(min(window_length, shard.length - begin));
    warp_window w{index, begin, length, start.place, start.packed, 0, next_bits, 0, lane_index()};
    if (index + step < last) {
      next_bits = lane_bits(words, shard.length, index + step);
      next_sums = prefix.load(index + step);
    }
    cub::WarpScan<int>::TempStorage unused;  // a whole warp scans with shuffles
    cub::WarpScan<int>(unused).ExclusiveSum(__popc(w.bits), w.before, w.count);
    f(w);
    __syncwarp();  // the next window uses the same shared memory
  }
}
//! The same for all windows of the shard, shared among the warps of a row of the grid.
template <class F>
__device__ void for_each_window(shard_entry const& shard, ranked_mask const& mask, F const& f) {
  for_each_window(shard, mask, static_cast<int>(blockIdx.x) * window_warps + warp_index(),
                  static_cast<int>(window_count(shard.length)),
                  static_cast<int>(gridDim.x) * window_warps, f);
}

//! Calls f(element, r) for the r-th set bit.
template <class F>
__global__ void __launch_bounds__(window_threads)
    visit_set(shard_entry shard, ranked_mask mask, F f) {
  for_each_window(shard, mask, [&](warp_window const& w) {
    auto const* const at = w.list();
    w.for_each_value([&](int r) {
      if (at[r] < w.length) f(w.begin + at[r], w.place + r);
    });
  });
}

//! Enqueues kernel(shard, ranked mask, arguments...) over the n elements of a mask that is no
//! layout's. Takes rank_mask_bytes(mask_words(n), 1) of the context's scratch.
template <class... Parameters, class... Arguments>
void launch_over_mask(caller who, cuda_context const& ctx, std::span<mask_word const> mask,
                      std::int64_t n, void (*kernel)(shard_entry, ranked_mask, Parameters...),
                      Arguments const&... arguments) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  auto const ranked = rank_mask(who, ctx, mask, std::ssize(mask), scratch, false);
  launch(who, ctx, kernel, blocks_for(who, ranked.windows, window_warps), window_threads,
         shard_entry{n}, ranked, arguments...);
}

}  // namespace scape::detail::cuda
