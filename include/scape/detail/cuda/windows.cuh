// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The one traversal of shards under their masks. A warp takes a window of 512 elements: row r of
//! it are the 32 from 32 r on, one for each lane. Where a window's values are in a message comes
//! from one scan over the set bits of all windows.

#include <thrust/iterator/counting_iterator.h>
#include <thrust/iterator/transform_iterator.h>
#include <cub/device/device_scan.cuh>
#include <cub/warp/warp_scan.cuh>

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/scratch_lease.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail::cuda {

inline constexpr int window_threads = 256;
inline constexpr int window_rows = static_cast<int>(window_length) / warp_size;

//! The blocks of a global mask, and how many places the windows before each one take.
struct ranked_mask {
  mask_word const* words = nullptr;
  std::int64_t words_per_shard = 0;
  bool paired = true;  //!< odd counts become even, as in messages
  std::int64_t const* before = nullptr;

  //! If paired, one scan sums two counts: set bits below this bit, odd windows from it on. Sums may
  //! wrap around, since only differences within a shard, of less than 2^33 elements, are used.
  static constexpr int odd_shift = 34;

  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t windows_per_shard() const {
    return (words_per_shard + window_words - 1) / window_words;
  }
  //! Word `w` of a window; 0 past the block's end.
  [[nodiscard]] __device__ mask_word word(std::int64_t shard, std::int64_t window, int w) const {
    auto const at = window * window_words + w;
    return at < words_per_shard ? words[shard * words_per_shard + at] : 0;
  }
  //! What the i-th window of all adds to the scan.
  [[nodiscard]] __device__ std::uint64_t operator()(std::int64_t i) const {
    int count = 0;
#pragma unroll
    for (int w = 0; w < window_words; ++w) {
      count += __popcll(word(i / windows_per_shard(), i % windows_per_shard(), w));
    }
    auto const bits = static_cast<std::uint64_t>(count);
    return paired ? bits | bits % 2 << odd_shift : bits;
  }
};

//! Bytes that cub::DeviceScan needs, if `memory` is null, or the scan of all windows.
inline std::size_t scan_windows(caller who, ranked_mask const& mask, std::int64_t windows,
                                std::span<std::byte> memory, std::int64_t* before,
                                cudaStream_t stream) {
  thrust::transform_iterator<ranked_mask, thrust::counting_iterator<std::int64_t>, std::uint64_t,
                             std::uint64_t> const counts({}, mask);
  auto bytes = memory.size();
  static_cast<void>(cudaGetLastError());  // CUB takes an earlier call's error for one of its own
  check_cuda(
      cub::DeviceScan::ExclusiveSum(memory.data(), bytes, counts,
                                    reinterpret_cast<std::uint64_t*>(before), windows, stream),
      who, "cub::DeviceScan");
  return bytes;
}

[[nodiscard]] inline std::size_t rank_mask_bytes(std::int64_t words_per_shard,
                                                 std::int64_t shards) {
  auto const windows = shards * ranked_mask{nullptr, words_per_shard}.windows_per_shard();
  return workspace_size()
      .add<std::int64_t>(windows)
      .add_bytes(scan_windows("rank_mask", {nullptr, 1}, windows, {}, nullptr, nullptr))
      .bytes();
}

//! Enqueues the scan. `mask` has the blocks of all shards; scratch stays in use while the result
//! is.
[[nodiscard]] inline ranked_mask rank_mask(caller who, cuda_context const& ctx,
                                           std::span<mask_word const> mask,
                                           std::int64_t words_per_shard, arena& scratch,
                                           bool paired) {
  ranked_mask result{mask.data(), words_per_shard, paired};
  if (mask.empty()) return result;
  auto const windows = std::ssize(mask) / words_per_shard * result.windows_per_shard();
  auto const before = scratch.take<std::int64_t>(windows);
  auto const bytes = scan_windows(who, result, windows, {}, nullptr, ctx.stream);
  auto const memory = scratch.take<std::byte>(static_cast<std::int64_t>(bytes));
  scan_windows(who, result, windows, memory, before.data(), ctx.stream);
  result.before = before.data();
  return result;
}

//! What a launch knows of up to 64 shards, by value.
struct shard_table {
  static constexpr int capacity = 64;
  int first = 0;
  int count = 0;
  int own = -1;  //!< this rank's shard
  std::int64_t begin[capacity + 1] = {};
  std::int64_t packed[capacity + 1] = {};  //!< set bits before each one
  std::byte* message[capacity] = {};       //!< where each one's is
  std::int64_t scales[capacity] = {};      //!< and the scales in it
};

//! One lane's view of a window.
struct warp_window {
  std::int64_t index;   //!< in the shard
  std::int64_t begin;   //!< in the shard
  std::int64_t length;  //!< up to 512
  std::int64_t place;   //!< of its first value in a message
  std::int64_t packed;  //!< set bits of the shard before it
  int count;            //!< set bits
  unsigned half;        //!< of the mask: lane l has row l
  int before;           //!< set bits before row `lane`
  int lane;

  //! This lane's element of a row, in the shard.
  [[nodiscard]] __device__ std::int64_t element(int row) const {
    return begin + row * warp_size + lane;
  }
  [[nodiscard]] __device__ bool inside(int row) const { return row * warp_size + lane < length; }
  [[nodiscard]] __device__ bool set(int row) const {
    return (__shfl_sync(~0U, half, row) >> lane & 1U) != 0;
  }
  //! Set bits of the window before this lane's element.
  [[nodiscard]] __device__ int rank(int row) const {
    return __shfl_sync(~0U, before, row) +
           __popc(__shfl_sync(~0U, half, row) & ((1U << lane) - 1U));
  }
};

//! Calls f(shard's number in the table, window) for the windows of a table's shards.
template <class F>
__device__ void for_each_window(shard_table const& shards, ranked_mask const& mask, F const& f) {
  auto const lane = static_cast<int>(threadIdx.x) % warp_size;
  auto const warp = (std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x) / warp_size;
  auto const warps = std::int64_t{gridDim.x} * blockDim.x / warp_size;
  auto const per_shard = mask.windows_per_shard();
  for (auto i = warp; i < shards.count * per_shard; i += warps) {
    auto const s = static_cast<int>(i / per_shard);
    auto const index = i % per_shard, begin = index * window_length;
    auto const n = shards.begin[s + 1] - shards.begin[s];
    if (begin >= n) continue;
    auto const block = static_cast<std::int64_t>(shards.first) + s;
    auto const word = lane < window_rows ? mask.word(block, index, lane / 2) : mask_word{0};
    warp_window w;
    w.index = index;
    w.begin = begin;
    w.length = min(window_length, n - begin);
    w.lane = lane;
    w.half = static_cast<unsigned>(word >> (lane % 2 * warp_size));
    auto const sums = static_cast<std::uint64_t>(mask.before[block * per_shard + index]) -
                      static_cast<std::uint64_t>(mask.before[block * per_shard]);
    auto const odd = mask.paired ? sums >> mask.odd_shift : 0;
    w.packed = static_cast<std::int64_t>(sums - (odd << mask.odd_shift));
    w.place = w.packed + static_cast<std::int64_t>(odd);
    cub::WarpScan<int>::TempStorage unused;  // a whole warp scans with shuffles
    cub::WarpScan<int>(unused).ExclusiveSum(__popc(w.half), w.before, w.count);
    f(s, w);
  }
}

//! Calls f(element, r) for the r-th set bit.
template <class F>
__global__ void __launch_bounds__(window_threads)
    visit_set(shard_table shard, ranked_mask mask, F f) {
  for_each_window(shard, mask, [&](int, warp_window const& w) {
    if (w.count == 0) return;
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r) && w.inside(r);
      auto const rank = w.place + w.rank(r);
      if (set) f(w.begin + r * warp_size + w.lane, rank);
    }
  });
}

//! Enqueues kernel(table, ranked mask, arguments...) over the n elements of a mask that is no
//! layout's. Takes rank_mask_bytes(mask_words(n), 1) of the context's scratch.
template <class... Parameters, class... Arguments>
void launch_over_mask(caller who, cuda_context const& ctx, std::span<mask_word const> mask,
                      std::int64_t n, void (*kernel)(shard_table, ranked_mask, Parameters...),
                      Arguments const&... arguments) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  auto const ranked = rank_mask(who, ctx, mask, std::ssize(mask), scratch, false);
  shard_table table;
  table.count = 1;
  table.begin[1] = n;
  launch(who, ctx, kernel, blocks_for(who, ranked.windows_per_shard(), window_threads / warp_size),
         window_threads, table, ranked, arguments...);
}

}  // namespace scape::detail::cuda
