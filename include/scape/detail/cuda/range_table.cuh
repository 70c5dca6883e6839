// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranges of a shard as a kernel parameter, and stores to the mask words at their borders.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/layout.hpp>

namespace scape::detail::cuda {

//! Ranges of a shard for one launch, by value, so that no table needs to be copied. Their words
//! are numbered through; a word that two ranges share has two numbers.
template <int Capacity>
struct basic_range_table {
  static constexpr int capacity = Capacity;
  int count = 0;
  std::int64_t words = 0;
  std::int64_t first[capacity] = {};  //!< number of the range's first word
  index_range at[capacity] = {};

  void add(index_range range) {
    if (range.size() <= 0) return;
    first[count] = words;
    at[count++] = range;
    words += scape::mask_words(range.end) - range.begin / mask_word_bits;
  }
  [[nodiscard]] bool full() const { return count == capacity; }

  //! The range that word number v is in.
  [[nodiscard]] __device__ int find(std::int64_t v) const {
    int low = 0, high = count;
    while (high - low > 1) {
      auto const middle = (low + high) / 2;
      (first[middle] <= v ? low : high) = middle;
    }
    return low;
  }
  //! Returns the index in the mask of the table's word number v. The table numbers the words of all
  //! its ranges consecutively, and `range` must be find(v).
  [[nodiscard]] __device__ std::int64_t word(int range, std::int64_t v) const {
    return at[range].begin / mask_word_bits + (v - first[range]);
  }
};
using range_table = basic_range_table<128>;

//! Calls visit(table) with the ranges, as many at a time as a table holds.
template <class Visit>
void for_each_table(std::span<index_range const> ranges, Visit&& visit) {
  for (std::size_t i = 0; i < ranges.size();) {
    range_table table;
    for (; i < ranges.size() && !table.full(); ++i) table.add(ranges[i]);
    visit(table);
  }
}

//! Makes the given lanes of a word equal to those of `bits`; other lanes may be others' business.
__device__ inline void store_lanes(mask_word* word, mask_word lanes, mask_word bits) {
  if (lanes == ~mask_word{0}) {
    *word = bits;
    return;
  }
  auto* const shared = reinterpret_cast<unsigned long long*>(word);
  if ((lanes & ~bits) != 0) atomicAnd(shared, ~lanes);
  if ((lanes & bits) != 0) atomicOr(shared, lanes & bits);
}

template <int Capacity>
struct fill_table {
  basic_range_table<Capacity> ranges;
  bool set[Capacity] = {};
};

//! Sets or clears all elements of each range.
template <int Capacity>
__global__ void fill_ranges(fill_table<Capacity> const __grid_constant__ table, mask_word* mask) {
  auto const& ranges = table.ranges;
  auto const step = std::int64_t{gridDim.x} * blockDim.x;
  for (auto v = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x; v < ranges.words; v += step) {
    auto const r = ranges.find(v);
    auto const w = ranges.word(r, v);
    store_lanes(mask + w, lanes_of(w, ranges.at[r].begin, ranges.at[r].end),
                table.set[r] ? ~mask_word{0} : 0);
  }
}

//! Collects disjoint ranges of a mask to set or clear, and enqueues one kernel per `Capacity`.
template <int Capacity>
class mask_fill {
 public:
  mask_fill(caller who, cuda_context const& ctx, mask_word* mask)
      : who_(who), ctx_(ctx), mask_(mask) {}

  void add(index_range range, bool value) {
    if (table_.ranges.full()) enqueue();
    table_.set[table_.ranges.count] = value;
    table_.ranges.add(range);
  }
  void enqueue() {
    constexpr int threads = 256;
    launch(who_, ctx_, fill_ranges<Capacity>, blocks_for(who_, table_.ranges.words, threads),
           threads, table_, mask_);
    table_.ranges.count = 0;
    table_.ranges.words = 0;
  }

 private:
  caller who_;
  cuda_context const& ctx_;
  mask_word* mask_;
  fill_table<Capacity> table_;
};

}  // namespace scape::detail::cuda
