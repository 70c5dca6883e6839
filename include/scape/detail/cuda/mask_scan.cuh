// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Counts the set bits before each window of a mask, in one launch and without atomic operations.
//!
//! A shard is cut into at most 32 segments, and one thread block scans each. A warp that reads the
//! result first scans the totals of the segments, one per lane.

#include <cub/block/block_scan.cuh>
#include <cub/warp/warp_scan.cuh>

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail::cuda {

struct window_start {
  std::int64_t packed;  //!< set bits of the shard before the window
  std::int64_t place;   //!< the offset of the window's first value in a message, including padding
};

//! The masks of consecutive shards with their prefix sums.
struct ranked_mask {
  mask_word const* words;
  std::int64_t words_per_shard;
  bool paired;  //!< each window's count is rounded up to an even number, as in messages
  //! For each shard, the total of every segment, followed by the exclusive prefix sums within the
  //! segments: one for each window and one for the shard's end.
  std::int64_t const* prefix;
  int windows;            //!< the number of windows per shard
  int segment_shift = 8;  //!< log2 of the windows per segment

  //! If `paired`, each sum packs two counters so that one scan computes both. The low odd_shift
  //! bits count set mask bits, and the high bits count windows with an odd number of them.
  static constexpr int odd_shift = 34;

  ranked_mask(mask_word const* mask, std::int64_t shard_words, bool in_pairs,
              std::int64_t const* sums)
      : words(mask),
        words_per_shard(shard_words),
        paired(in_pairs),
        prefix(sums),
        windows(static_cast<int>(window_count(shard_words * mask_word_bits))) {
    while (segments() > scan_segments) ++segment_shift;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE int segments() const { return (windows >> segment_shift) + 1; }
  [[nodiscard]] __device__ mask_word const* of_shard(int shard) const {
    return words + shard * words_per_shard;
  }
  //! Converts `sums`, the scan's total over all earlier windows of the shard, into a window's
  //! offsets.
  [[nodiscard]] __device__ window_start start_of(std::int64_t sums) const {
    auto const odd = paired ? sums >> odd_shift : 0;
    auto const packed = sums - (odd << odd_shift);
    return {packed, packed + odd};
  }
  //! Returns the number of set bits in a window.
  [[nodiscard]] __device__ int count_bits(int shard, int window) const {
    auto const first = window * window_words;
    auto const count = static_cast<int>(min(window_words, words_per_shard - first));
    mask_word loaded[window_words];
#pragma unroll
    for (int w = 0; w < window_words; ++w) loaded[w] = w < count ? of_shard(shard)[first + w] : 0;
    int bits = 0;
#pragma unroll
    for (auto const word : loaded) bits += __popcll(word);
    return bits;
  }
};

//! Scans segment blockIdx.y of shard blockIdx.x.
template <int Threads>
__global__ void __launch_bounds__(Threads) scan_mask(ranked_mask mask, std::int64_t* prefix) {
  using scan = cub::BlockScan<std::int64_t, Threads, cub::BLOCK_SCAN_WARP_SCANS>;
  __shared__ typename scan::TempStorage memory;
  auto const shard = static_cast<int>(blockIdx.x), segment = static_cast<int>(blockIdx.y);
  prefix += shard * prefix_entries(mask.windows);
  auto const end = min((segment + 1) << mask.segment_shift, mask.windows + 1);
  std::int64_t total = 0;
  for (auto first = segment << mask.segment_shift; first < end; first += Threads) {
    auto const window = first + static_cast<int>(threadIdx.x);
    std::int64_t count = window < end ? mask.count_bits(shard, window) : 0, before = 0, all = 0;
    if (mask.paired) count |= (count & 1) << mask.odd_shift;
    scan(memory).ExclusiveSum(count, before, all);
    if (window < end) prefix[scan_segments + window] = total + before;
    total += all;
    __syncthreads();
  }
  if (threadIdx.x == 0) prefix[segment] = total;
}

//! Reads one shard's prefix sums. All lanes of a warp construct it and call start() together, for
//! any windows from 0 to ranked_mask::windows.
class prefix_reader {
 public:
  __device__ prefix_reader(ranked_mask const& mask, int shard)
      : mask_(mask), prefix_(mask.prefix + shard * prefix_entries(mask.windows)) {
    if (mask.segments() == 1) return;
    auto const total = lane_index() < mask.segments() ? prefix_[lane_index()] : 0;
    cub::WarpScan<std::int64_t>::TempStorage unused;  // a whole warp scans with shuffles
    cub::WarpScan<std::int64_t>(unused).ExclusiveSum(total, before_segment_);
  }
  [[nodiscard]] __device__ std::int64_t load(int window) const {
    return prefix_[scan_segments + window];
  }
  [[nodiscard]] __device__ window_start start(int window, std::int64_t loaded) const {
    return mask_.start_of(loaded +
                          __shfl_sync(~0U, before_segment_, window >> mask_.segment_shift));
  }
  [[nodiscard]] __device__ window_start start(int window) const {
    return start(window, load(window));
  }

 private:
  ranked_mask const& mask_;
  std::int64_t const* prefix_;
  std::int64_t before_segment_ = 0;  // lane l holds the total of all segments before segment l
};

[[nodiscard]] inline std::size_t rank_mask_bytes(std::int64_t words_per_shard,
                                                 std::int64_t shards) {
  auto const entries = prefix_entries(window_count(words_per_shard * mask_word_bits));
  return workspace_size().add<std::int64_t>(shards * entries).bytes();
}

//! Enqueues the prefix sums of set bits for the shards in `mask`. The result points into `scratch`,
//! so that memory must not be reused while the result is needed.
[[nodiscard]] inline ranked_mask rank_mask(caller who, cuda_context const& ctx,
                                           std::span<mask_word const> mask,
                                           std::int64_t words_per_shard, arena& scratch,
                                           bool paired) {
  ranked_mask result(mask.data(), words_per_shard, paired, nullptr);
  if (mask.empty()) return result;
  auto const shards = std::ssize(mask) / words_per_shard;
  auto* const prefix = scratch.take<std::int64_t>(shards * prefix_entries(result.windows)).data();
  result.prefix = prefix;
  dim3 const grid(static_cast<unsigned>(shards), static_cast<unsigned>(result.segments()));
  if (result.windows < warp_size) {
    launch(who, ctx, scan_mask<warp_size>, grid, warp_size, result, prefix);
  } else {
    constexpr int threads = 256;
    launch(who, ctx, scan_mask<threads>, grid, threads, result, prefix);
  }
  return result;
}

}  // namespace scape::detail::cuda
