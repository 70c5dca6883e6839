// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! partitioned_topk_mask on a stream.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/cuda.hpp>
#include <scape/detail/cuda/block_scores.cuh>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/partitioned_topk_mask.cuh>
#include <scape/detail/cuda/range_table.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/partitioned_topk_mask.hpp>

namespace scape {
namespace detail::cuda {

//! Index bits of a composite, and room for 1/32 of as many elements.
inline int topk_index_bits(layout const& layout) noexcept {
  auto const last = std::max<std::int64_t>(layout.max_shard_size() - 1, 1);
  return static_cast<int>(std::bit_width(static_cast<std::uint64_t>(last)));
}
inline std::int64_t topk_capacity(layout const& layout) noexcept {
  return (std::int64_t{1} << topk_index_bits(layout)) / 32 + topk_tuning::collected_length;
}

//! Enqueues the kernels of one selection on one stream.
class topk_launcher {
  using tuning = topk_tuning;

 public:
  topk_launcher(caller who, cuda_context const& ctx, topk_job const& job)
      : who_(who), ctx_(ctx), job_(job) {
    int device = 0;
    check_cuda(cudaGetDevice(&device), who, "cudaGetDevice");
    check_cuda(cudaDeviceGetAttribute(&processors_, cudaDevAttrMultiProcessorCount, device), who,
               "cudaDeviceGetAttribute");
  }

  //! Sets the bits of the k best elements of the ranges and clears the others, 0 < k < length.
  template <class F>
  void select(F const& statistic, topk_task const& task) const {
    static_assert(std::is_trivially_copyable_v<F>, "the statistic is passed to kernels by value");
    // One pass for a guess, then as many as narrow all composites to what surely fits.
    constexpr int narrowing = (31 + 5 + tuning::digit_bits - 1) / tuning::digit_bits;
    auto const ranges = task.ranges;
    auto const length = task.length;
    auto job = job_;
    job.mask = task.mask;
    job.exclude = task.exclude;
    job.length = length;
    job.k = task.k;
    job.hint = task.hint;
    job.whole = length <= tuning::collected_length;
    job.most_passes = job.whole ? 1 : narrowing + 2;
    int tables = 0;
    unsigned all_blocks = 0;
    for_each_table(ranges, [&](range_table const& table) {
      if (tables++ == 0) {
        launch(who_, ctx_, topk_begin<tuning, F>, 1, tuning::sample_threads, statistic, table, job);
      }
      all_blocks += pass_blocks(table);
    });
    for (unsigned pass = 0; pass < (tables == 1 ? 1 : job.most_passes); ++pass) {
      for_each_table(ranges, [&](range_table const& table) {
        launch(who_, ctx_, topk_run<tuning, F>, pass_blocks(table), tuning::threads, statistic,
               table, job, all_blocks);
      });
    }
    if (tables == 1) return;
    launch(who_, ctx_, topk_end<tuning>, blocks(std::min(length, job.capacity), tuning::threads),
           tuning::threads, job);
  }

 private:
  [[nodiscard]] unsigned blocks(std::int64_t items, std::int64_t per_block) const {
    return static_cast<unsigned>(
        std::min((items + per_block - 1) / per_block,
                 std::int64_t{processors_} * tuning::blocks_per_processor));
  }
  [[nodiscard]] unsigned pass_blocks(range_table const& table) const {
    return blocks(table.words, tuning::threads / warp_size * tuning::words);
  }

  caller who_;
  cuda_context const& ctx_;
  topk_job job_;
  int processors_ = 0;
};

}  // namespace detail::cuda

//! Scratch bytes in device memory for any shard of the layout: a quarter to half a byte per
//! element of the longest shard and about 300 kB.
//! @param layout  the one that partitioned_topk_mask will get
template <>
inline std::size_t partitioned_topk_mask_bytes<cuda_context>(layout const& layout) {
  using namespace detail::cuda;
  return workspace_size()
             .add<topk_state>(1)
             .add<composite>(1 << topk_tuning::digit_bits)
             .add<composite>(topk_capacity(layout))
             .add<composite>(topk_tuning::rest_capacity)
             .bytes() +
         detail::block_scratch::bytes(layout);
}

//! The same bits as on the host, enqueued on ctx.stream.
//!
//! A selection group takes two kernels. With a hint that holds, or a sample that does in its place,
//! the inputs are read once; else two or three times, at worst five. A group of more than 128
//! ranges takes five more kernels per 128. One kernel writes the bits that do not depend on the
//! statistic.
//!
//! @param ctx        the stream; scratch: partitioned_topk_mask_bytes<cuda_context>(layout)
//! @param layout, plan, shard  as for a host_context; layout and plan stay in host memory
//! @param statistic  trivially copyable, a __device__ float operator()(std::int64_t) const; once
//!                   per element and pass
//! @param mask       output: layout.words_per_shard() words of device memory
//! @param options    as for a host_context, with `exclude` and `hints` in device memory
//! Throws argument_error before anything is enqueued, and cuda_error if a CUDA call fails.
template <class F>
void partitioned_topk_mask(cuda_context const& ctx, layout const& layout, send_plan const& plan,
                           int shard, F const& statistic, device_span<mask_word> mask,
                           topk_options const& options = {}) {
  using namespace detail::cuda;
  constexpr detail::caller who = "partitioned_topk_mask";
  detail::expect_current_device(who, ctx);
  detail::expect_selection(who, layout, plan, shard, mask, options);
  detail::expect_selection_memory(who, ctx.scratch,
                                  partitioned_topk_mask_bytes<cuda_context>(layout), mask, options);

  arena memory(ctx.scratch, who);
  topk_job job = {};
  job.state = memory.take<topk_state>(1).data();
  job.totals = memory.take<composite>(1 << topk_tuning::digit_bits).data();
  job.capacity = topk_capacity(layout);
  job.candidates = memory.take<composite>(job.capacity).data();
  job.rest = memory.take<composite>(topk_tuning::rest_capacity).data();
  job.nan_last = options.nan == nan_policy::last;
  job.order = {topk_index_bits(layout)};
  topk_launcher const launcher(who, ctx, job);

  detail::block_scratch const blocks(layout, memory);
  detail::runtime<cuda_context>::enqueue_clear(who, ctx, std::as_writable_bytes(blocks.mask));
  mask_fill<2 * range_table::capacity> fill(who, ctx, mask.data());
  auto const select = [&](auto const& ranking, detail::topk_task const& task) {
    launcher.select(ranking, task);
  };
  detail::select_groups(
      who, ctx, layout, plan, shard, mask, options, blocks,
      [&](layout::selection_group const& group, detail::topk_task const& task) {
        detail::rank_group(who, ctx, layout, group, task, detail::checked_score(statistic), blocks,
                           select);
      },
      [&](index_range range, bool bit) { fill.add(range, bit); });
  for (auto const& part : layout.group_ranges(shard)) {
    if (part.frozen) fill.add(part.range, false);
  }
  fill.add({layout.shard_size(shard), layout.words_per_shard() * mask_word_bits}, false);
  fill.enqueue();
}

}  // namespace scape
