// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Validates a mask on a stream, and walks over the elements that it selects.
//! host/mask_index.hpp documents the functions.

#include <cub/block/block_reduce.cuh>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/backend.hpp>
#include <scape/detail/cuda/range_table.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/cuda/tuning/partitioned_topk_mask.cuh>
#include <scape/detail/cuda/windows.cuh>
#include <scape/detail/masked_shards.hpp>
#include <scape/detail/message_set.hpp>
#include <scape/detail/verdict.hpp>

namespace scape::detail {

namespace cuda {

//! Calls f(table) for as many shards at a time as a table holds.
template <class F>
void for_each_shard_table(masked_shards const& shards, message_set const& messages, F const& f) {
  shard_table table;
  table.own = messages.own;
  for_each_message(shards, messages, [&](shard_message const& m) {
    auto const s = table.count++;
    table.begin[s] = shards.begin(m.shard);
    table.begin[s + 1] = table.begin[s] + m.shape.elements;
    table.packed[s] = m.packed;
    table.packed[s + 1] = m.packed + m.shape.values;
    table.message[s] = m.data;
    table.scales[s] = m.shape.code_bytes();
    if (table.count < shard_table::capacity && m.shard + 1 < shards.size()) return;
    f(table);
    table.first += table.count;
    table.count = 0;
  });
}

//! Enqueues kernel(table, mask, skip, arguments...) with a warp per window. Needs
//! mask_index::build.
template <class... Parameters, class... Arguments>
void launch_over_shards(caller who, cuda_context const& ctx, masked_shards const& shards,
                        message_set const& messages,
                        void (*kernel)(shard_table, ranked_mask, bool const*, Parameters...),
                        Arguments const&... arguments) {
  ranked_mask const mask{shards.mask, shards.words(), true, shards.prefix};
  for_each_shard_table(shards, messages, [&](shard_table const& table) {
    auto const windows = table.count * mask.windows_per_shard();
    launch(who, ctx, kernel, blocks_for(who, windows, window_threads / warp_size), window_threads,
           table, mask, shards.skip, arguments...);
  });
}

template <class Selected, class Each>
__global__ void __launch_bounds__(window_threads)
    visit_selected(shard_table shards, ranked_mask mask, bool const* skip, Selected selected,
                   Each each) {
  if (is_skipped(skip)) return;
  for_each_window(shards, mask, [&](int s, warp_window const& w) {
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const packed = shards.packed[s] + w.packed + w.rank(r);
      auto const element = shards.begin[s] + w.element(r);
      if (w.inside(r)) each(element);
      if (set) selected(element, packed);
    }
  });
}

template <class F>
struct visit_trailers {
  F f;
  int first = 0;
  std::byte* at[shard_table::capacity] = {};
  __device__ void operator()(std::int64_t s) const { f(first + static_cast<int>(s), at[s]); }
};

using tally = unsigned long long;  //!< the type that atomicAdd takes

//! Zeroes the tally of each shard and initializes the verdict.
struct begin_check {
  verdict initial;
  bool const* skip;
  verdict* outcome;
  tally* bits;
  __device__ void operator()(std::int64_t s) const {
    bits[s] = 0;
    if (s != 0) return;
    *outcome = initial;
    if (is_skipped(skip) || *static_cast<int volatile*>(&initial.flag->raised) != 0) {
      outcome->raise({fault_kind::earlier});
    }
  }
};

//! Counts and hashes the bits of the table's shard blockIdx.y.
template <int Threads>
__global__ void __launch_bounds__(Threads)
    survey_mask(shard_table shards, int first_shard, mask_word const* mask,
                mask_word const* trained, std::int64_t words, tally* bits, verdict* outcome) {
  using block_reduce = cub::BlockReduce<tally, Threads>;
  __shared__ typename block_reduce::TempStorage rooms[2];
  auto const s = shards.first + static_cast<int>(blockIdx.y);
  auto const length = shards.begin[blockIdx.y + 1] - shards.begin[blockIdx.y];
  if (trained != nullptr) trained += s * words;
  tally count = 0, fingerprint = 0;
  for (auto w = std::int64_t{blockIdx.x} * Threads + threadIdx.x; w < words;
       w += std::int64_t{gridDim.x} * Threads) {
    auto const word = mask[s * words + w];
    if (auto const stray = word & ~allowed_bits(trained, w, length); stray != 0) {
      auto const bit = w * mask_word_bits + __ffsll(static_cast<long long>(stray)) - 1;
      outcome->raise({fault_kind::stray_bit, first_shard + s, bit, length});
    }
    count += static_cast<tally>(__popcll(word));
    fingerprint += hash_word(word, s * words + w);
  }
  count = block_reduce(rooms[0]).Sum(count);
  fingerprint = block_reduce(rooms[1]).Sum(fingerprint);
  if (threadIdx.x != 0) return;
  atomicAdd(bits + s, count);
  atomicAdd(&outcome->fingerprint, fingerprint);
}

struct compare_counts {
  shard_table shards;
  int first_shard;
  bool gathered;
  tally const* bits;
  verdict* outcome;
  __device__ void operator()(std::int64_t i) const {
    auto const s = shards.first + static_cast<int>(i);
    auto const got = static_cast<std::int64_t>(bits[s]);
    auto const want = shards.packed[i + 1] - shards.packed[i];
    if (got == want) return;
    bool const peer = gathered && s != outcome->who.rank;
    outcome->raise(
        {peer ? fault_kind::peer_refused : fault_kind::bit_count, first_shard + s, got, want});
  }
};

}  // namespace cuda

template <>
struct mask_index<cuda_context> {
  static std::size_t bytes(layout const& layout, int shards) {
    return workspace_size()
        .add_bytes(cuda::rank_mask_bytes(layout.words_per_shard(), shards))
        .add<verdict>(1)
        .add<cuda::tally>(shards)
        .bytes();
  }

  static void build(caller who, cuda_context const& ctx, masked_shards& shards, arena& scratch) {
    std::span const mask(shards.mask, static_cast<std::size_t>(shards.size() * shards.words()));
    shards.prefix = cuda::rank_mask(who, ctx, mask, shards.words(), scratch, true).before;
  }

  //! Enqueues the check. A wrong mask raises the device's flag, and passes over `shards` skip.
  static void check(caller who, cuda_context const& ctx, masked_shards& shards, arena& scratch,
                    verdict* outcome = nullptr) {
    if (outcome == nullptr) outcome = scratch.take<verdict>(1).data();
    auto* const bits = scratch.take<cuda::tally>(shards.size()).data();
    verdict initial{.who = who};
    check_cuda(fault_flags::instance().device_address(&initial.flag), who,
               "mapping the error flag");
    cuda::for_each_index(who, ctx, shards.size(),
                         cuda::begin_check{initial, shards.skip, outcome, bits});
    cuda::for_each_shard_table(shards, no_messages, [&](cuda::shard_table const& table) {
      constexpr int threads = 128;
      dim3 const grid(cuda::blocks_for(who, shards.words(), 16 * threads),
                      static_cast<unsigned>(table.count));
      cuda::launch(who, ctx, cuda::survey_mask<threads>, grid, threads, table, shards.first,
                   shards.mask, shards.trained, shards.words(), bits, outcome);
      cuda::for_each_index(
          who, ctx, table.count,
          cuda::compare_counts{table, shards.first, shards.gathered, bits, outcome});
    });
    shards.skip = &outcome->refused;
  }

  //! The device has raised its flag, which the next synchronization reports.
  static void report(verdict const*) noexcept {}

  static void mark_trained(caller who, cuda_context const& ctx, masked_shards const& shards,
                           std::span<mask_word> trained) {
    cuda::clear_words(who, ctx, trained);
    cuda::range_table table;
    auto const flush = [&] {
      constexpr int threads = cuda::topk_tuning::threads;
      cuda::launch(who, ctx, cuda::topk_fill<cuda::topk_tuning>,
                   cuda::blocks_for(who, table.words, threads), threads, table, trained.data(),
                   ~mask_word{0});
      table = {};
    };
    for_each_trained_range(shards, [&](index_range bits) {
      if (table.full()) flush();
      table.add(bits);
    });
    flush();
  }
};

template <class Selected, class Each = ignore_element>
void for_each_selected(caller who, cuda_context const& ctx, masked_shards const& shards,
                       Selected const& selected, Each const& each = {}) {
  cuda::launch_over_shards(who, ctx, shards, no_messages, cuda::visit_selected<Selected, Each>,
                           selected, each);
}

template <class F>
void for_each_trailer(caller who, cuda_context const& ctx, masked_shards const& shards,
                      message_set const& messages, F const& f) {
  cuda::visit_trailers<F> batch{f};
  for_each_message(shards, messages, [&](shard_message const& m) {
    auto const count = m.shard + 1 - batch.first;
    batch.at[count - 1] = m.data + m.shape.bytes();
    if (count < cuda::shard_table::capacity && m.shard + 1 < shards.size()) return;
    cuda::for_each_index(who, ctx, count, batch);
    batch.first += count;
  });
}

}  // namespace scape::detail
