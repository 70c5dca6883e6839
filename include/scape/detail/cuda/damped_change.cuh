// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies and damps a weight update in one pass on CUDA. See arithmetic/damped_change.hpp.

#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/damped_change.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/cuda/damping_correction.cuh>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>

namespace scape::detail {
namespace cuda {

//! The number of lanes that cooperate on one matrix row. In successive phases, each lane handles
//! one mask word of a window, one update value, and one basis direction.
inline constexpr int row_lanes = warp_size / block_rows;
static_assert(row_lanes == window_words && row_lanes == direction_group);

template <class T>
struct change_room : tile_room<T> {
  std::uint8_t lists[block_rows][window_length];  //!< the low bytes of the set bits' offsets
  float gains[block_rows][row_lanes];  //!< the amount by which each lane changed its weight
  std::uint32_t columns[block_rows][row_lanes];  //!< each lane's column within the segment
};

//! Applies the sparse weight update to a warp's current segment of columns, and writes the update's
//! projections onto the basis to shared memory. The tile's rows advance in lockstep, one window at
//! a time.
template <class T>
class segment_change {
 public:
  using tile_type = warp_tile<T, change_room<T>>;

  __device__ segment_change(change_job<T> const& job, tile_type const& tile,
                            change_source const& source, ranked_mask const& mask)
      : job_(job), tile_(tile), source_(source), mask_(mask) {}

  __device__ void run() {
    auto const first = (tile_.row + row_) * job_.shape.columns + tile_.column;
    auto const column_of = [&](std::int64_t element) {
      return static_cast<int>(
          max(min(element - first, std::int64_t{tile_.width()}), std::int64_t{0}));
    };
    origin_ = job_.origin + first;
    next_ = column_of(job_.changed.begin);
    end_ = column_of(job_.changed.end);
    weights_ = const_cast<T*>(job_.values) + first;
    if (job_.corrects && tile_.is_last()) {
      tile_.stage();
      weights_ = tile_.room().values[row_];
    }
    auto const carry = tile_.column / segment_columns * job_.shape.directions;
    bool const is_first = tile_.row + row_ == 0;
#pragma unroll 1
    for (int k = lane_; k < job_.shape.directions; k += row_lanes)
      sum(k) = is_first && job_.carry_in != nullptr ? job_.carry_in[carry + k] : 0;
    seek();
#pragma unroll 1
    while (__any_sync(~0U, next_ < end_)) apply_window();
    if (!is_first || job_.carry_out == nullptr) return;
#pragma unroll 1
    for (int k = lane_; k < job_.shape.directions; k += row_lanes)
      job_.carry_out[carry + k] = sum(k);
  }

 private:
  //! The part of a mask window that lies in one row's segment. A "rank" here is an index among the
  //! window's set bits.
  struct piece {
    int window;
    int column;       //!< the column of the window's first element, relative to the segment
    int first, last;  //!< the piece covers the set bits [first, last) of the window
    int upper;        //!< the index of the first set bit whose offset in the window is 256 or more
    int longest;      //!< the largest value count among the current pieces of the tile's rows
  };

  [[nodiscard]] __device__ float& sum(int k) const { return tile_.room().sums[k][row_]; }
  template <class X>
  [[nodiscard]] __device__ static X of_lane(X x, int lane) {
    return __shfl_sync(~0U, x, lane, row_lanes);
  }

  //! Finds the shard that holds the row's next element, and the offset in its message of that
  //! element's window.
  __device__ void seek() {
    std::int64_t sums = 0;
    if (next_ < end_) {
      shard_ = source_.shard_of(origin_ + next_);
      auto const window =
          static_cast<int>(at(origin_ + next_ - source_.begin[shard_]) / window_length);
      auto const* const prefix = mask_.prefix + shard_ * prefix_entries(mask_.windows);
      if (lane_ == 0) sums = prefix[scan_segments + window];
#pragma unroll 1
      for (int s = lane_; s < window >> mask_.segment_shift; s += row_lanes) sums += prefix[s];
    }
#pragma unroll
    for (int step = row_lanes / 2; step > 0; step /= 2) sums += __shfl_xor_sync(~0U, sums, step);
    pair_ = mask_.start_of(sums).place >> 1;
  }

  //! Lists the set bits of the row's next piece, and moves past it.
  __device__ piece list() {
    piece p = {};
    int from = 0, to = 0;
    if (next_ < end_) {
      auto const element = origin_ + next_;
      if (element >= source_.begin[shard_ + 1]) {
        shard_ = source_.shard_of(element, shard_);
        pair_ = 0;
      }
      auto const offset = at(element - source_.begin[shard_]);
      p.window = static_cast<int>(offset / window_length);
      from = static_cast<int>(offset % window_length);
      p.column = next_ - from;
      auto const most = min(end_, p.column + int{window_length});
      next_ = static_cast<int>(min(source_.begin[shard_ + 1] - origin_, std::int64_t{most}));
      to = next_ - p.column;
    }
    constexpr int bits = mask_word_bits;
    auto const own = lane_ * bits;
    auto word = own < to ? mask_.of_shard(shard_)[p.window * window_words + lane_] : 0;
    if (to - own < bits) word &= (mask_word{1} << to % bits) - 1;
    auto until = __popcll(word);
#pragma unroll
    for (int step = 1; step < row_lanes; step *= 2) {
      auto const lower = __shfl_up_sync(~0U, until, static_cast<unsigned>(step), row_lanes);
      if (lane_ >= step) until += lower;
    }
    auto const before = until - __popcll(word >> from % bits);
    p.first = of_lane(before, from / bits);
    p.upper = of_lane(until, row_lanes / 2 - 1);
    p.last = of_lane(until, row_lanes - 1);
    p.longest = static_cast<int>(warp_max(static_cast<unsigned>(p.last - p.first)));
    auto* entry = tile_.room().lists[row_] + until;
#pragma unroll
    for (int half = bits / 2; half >= 0; half -= bits / 2) {
#pragma unroll 1
      for (auto rest = static_cast<unsigned>(word >> half); rest != 0;) {
        auto const bit = 31 - __clz(static_cast<int>(rest));
        *--entry = static_cast<std::uint8_t>(own + half + bit);
        rest ^= 1U << bit;
      }
    }
    __syncwarp();
    return p;
  }

  __device__ void apply_window() {
    auto const p = list();
    // Dispatch at run time, because one kernel per wire format would duplicate all the other code.
    switch (source_.format) {
      case wire::float32:
        apply<float32_code>(p);
        break;
      case wire::bfloat16:
        apply<bfloat16_code>(p);
        break;
      case wire::float8:
        apply<float8_code>(p);
        break;
      case wire::float4:
        apply<float4_code>(p);
        break;
      case wire::ternary:
        apply<ternary_code>(p);
    }
    pair_ += (p.last + 1) / 2;
    __syncwarp();  // the next window uses the same list
  }

  template <class Code>
  __device__ void apply(piece const& p) const {
    auto& room = tile_.room();
    auto const* const message = source_.message[shard_];
    auto const scale = source_.scales[shard_] + p.window;
    auto const* const list = room.lists[row_];
    auto const group_floats = std::int64_t{job_.shape.columns} * direction_group;
    auto r = p.first + lane_;
#pragma unroll 1
    for (auto left = p.longest; left > 0; left -= row_lanes, r += row_lanes) {
      float gain = 0;
      unsigned j = 0;
      if (r < p.last) {
        j = static_cast<unsigned>(p.column + list[r] + (r < p.upper ? 0 : 256));
        code_pair<Code> const codes(in_global_memory(message), pair_ + (r >> 1), scale);
        auto const old = weights_[j], now = followed(Code::bits == 32, old, codes.value(r & 1));
        weights_[j] = now;
        gain = static_cast<float>(now) - static_cast<float>(old);
      }
      __syncwarp();
      room.gains[row_][lane_] = gain;
      room.columns[row_][lane_] = j;
      __syncwarp();
      auto const* u = basis_;
      auto* to = &sum(lane_);
#pragma unroll 1
      for (auto k = job_.shape.directions; k > 0; k -= direction_group) {
        element_run<float, row_lanes> gains;
        element_run<std::uint32_t, row_lanes> columns;
        gains.load(room.gains[row_]);
        columns.load(room.columns[row_]);
        auto total = *to;
#pragma unroll
        for (int l = 0; l < row_lanes; ++l) {
          auto const offset = std::uint64_t{columns[l]} * direction_group;
          total = fmadd(gains[l], in_global_memory(u)[offset], total);
        }
        *to = total;
        to += direction_group * block_rows;
        u += group_floats;
      }
    }
  }

  change_job<T> const& job_;
  tile_type const& tile_;
  change_source const& source_;
  ranked_mask const& mask_;
  int row_ = lane_index() / row_lanes, lane_ = lane_index() % row_lanes;
  float const* basis_ =
      job_.basis + job_.shape.by_column(0) + std::int64_t{tile_.column} * direction_group + lane_;
  T* weights_ = nullptr;     // the row's segment, staged or in global memory
  std::int64_t origin_ = 0;  // the index of the segment's first element in the source's vector
  int next_ = 0, end_ = 0;   // the columns [next_, end_) of the segment remain to be updated
  int shard_ = 0;
  std::int64_t pair_ = 0;  // the index in the message of the current window's first code_pair
};

template <class T>
__global__ void __launch_bounds__(most_tile_warps* warp_size, 1)
    change_matrices(tensor_batch<change_job<T>> const __grid_constant__ batch,
                    row_pass const __grid_constant__ pass,
                    change_source const __grid_constant__ source,
                    ranked_mask const __grid_constant__ mask) {
  if (is_skipped(pass.skip)) return;
  auto const own = batch.current();
  auto const& job = batch.entries[own.entry];
  __builtin_assume(!job.transposed);
  warp_tile<T, change_room<T>> tile{job, pass, std::int64_t{own.block} * block_rows};
  tile.find_factors([&] { segment_change<T>(job, tile, source, mask).run(); });
  if (!job.corrects) return;
  tile.for_each_staged([&] { correct<row_mode::in_place, float>(tile, job.decay()); });
}

}  // namespace cuda

//! Applies and damps the weight update of up to batch_tensors matrices. Call mask_index::build() on
//! `shards` first. See host/damped_change.hpp.
template <class T>
void apply_damped(caller who, cuda_context const& ctx, masked_shards const& shards,
                  change_source const& source, std::span<change_job<T> const> jobs,
                  row_pass const& pass) {
  using format = cuda::format_of<T>;
  cuda::launch_over_tiles<cuda::change_room<format>>(who, ctx, jobs, cuda::change_matrices<format>,
                                                     pass, source, cuda::ranked(shards));
}

}  // namespace scape::detail
