// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Validates a mask on a stream, and walks over the elements that it selects.
//! host/mask_index.hpp documents the functions.

#include <cub/block/block_reduce.cuh>

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/verdict.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/cuda/range_table.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/cuda/windows.cuh>

namespace scape::detail {

namespace cuda {

//! Splits the shards into batches that fit a shard_table, and calls f(table) for each batch.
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
    table.scales[s] = static_cast<std::uint32_t>(m.shape.code_bytes() / table.scales_unit);
    if (table.count < shard_table::capacity && m.shard + 1 < shards.size()) return;
    f(table);
    table.first += table.count;
    table.count = 0;
  });
}

//! Returns the shards' masks with their prefix sums. Call mask_index::build() first.
[[nodiscard]] inline ranked_mask ranked(masked_shards const& shards) {
  return {shards.mask, shards.words(), true, shards.prefix};
}
//! Describes the first of `shards`, for kernels that process a single shard.
[[nodiscard]] inline shard_entry first_entry(masked_shards const& shards, wire format,
                                             std::byte* message = nullptr) {
  auto const length = shards.length(0);
  return {length, message, message_shape(format, length, shards.count(0)).code_bytes()};
}

//! Enqueues kernel(table, mask, skip, arguments...) with one warp per window. Call
//! mask_index::build() on `shards` first.
template <class... Parameters, class... Arguments>
void launch_over_shards(caller who, cuda_context const& ctx, masked_shards const& shards,
                        message_set const& messages,
                        void (*kernel)(shard_table, ranked_mask, bool const*, Parameters...),
                        Arguments const&... arguments) {
  auto const mask = ranked(shards);
  for_each_shard_table(shards, messages, [&](shard_table const& table) {
    launch(who, ctx, kernel, grid_for(who, mask.windows, window_warps, table.count), window_threads,
           table, mask, shards.skip, arguments...);
  });
}

template <class Selected>
__global__ void __launch_bounds__(window_threads)
    visit_selected(shard_table const __grid_constant__ shards, ranked_mask mask, bool const* skip,
                   Selected selected) {
  if (is_skipped(skip)) return;
  auto const shard = shards.current();
  for_each_window(shard, mask, [&](warp_window const& w) {
    auto const first = shard.begin + w.begin;
    auto const* const at = w.list();
    w.for_each_value([&](int r) { selected(first + at[r], shard.packed + w.packed + r); });
  });
}

struct trailer_table {
  int first = 0;
  int count = 0;
  std::byte* at[shard_table::capacity] = {};
};
//! Calls f(shard, address of the bytes after its message) for each shard. Launch it with one warp.
template <class F>
__global__ void visit_trailers(trailer_table const __grid_constant__ table, F f) {
#pragma unroll 1
  for (int s = lane_index(); s < table.count; s += warp_size) f(table.first + s, table.at[s]);
}

using tally = unsigned long long;  //!< the type that atomicAdd takes

//! Begins a mask check: zeroes each shard's count of set bits, and initializes the result
//! `*outcome`.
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
    survey_mask(shard_table const __grid_constant__ shards, int first_shard, mask_word const* mask,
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

//! Reports a fault for each shard whose number of set bits is not the expected one. Launch it with
//! one block.
template <int Threads>
__global__ void compare_counts(shard_table const __grid_constant__ shards, int first_shard,
                               bool gathered, tally const* bits, verdict* outcome) {
#pragma unroll 1
  for (auto i = static_cast<int>(threadIdx.x); i < shards.count; i += Threads) {
    auto const s = shards.first + i;
    auto const got = static_cast<std::int64_t>(bits[s]);
    auto const want = shards.packed[i + 1] - shards.packed[i];
    if (got == want) continue;
    bool const peer = gathered && s != outcome->who.rank;
    outcome->raise(
        {peer ? fault_kind::peer_refused : fault_kind::bit_count, first_shard + s, got, want});
  }
}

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
    shards.prefix = cuda::rank_mask(who, ctx, mask, shards.words(), scratch, true).prefix;
  }

  //! Enqueues the mask check. An invalid mask raises the device's fault flag, and later kernels
  //! over `shards` then do nothing.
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
      cuda::launch(who, ctx, cuda::compare_counts<threads>, 1, threads, table, shards.first,
                   shards.gathered, bits, outcome);
    });
    shards.skip = &outcome->refused;
  }

  //! Does nothing on CUDA: a failed check raises the fault flag, and the next synchronization
  //! throws.
  static void report(verdict const*) noexcept {}

  static void mark_trained(caller who, cuda_context const& ctx, masked_shards const& shards,
                           std::span<mask_word> trained) {
    runtime<cuda_context>::enqueue_clear(who, ctx, std::as_writable_bytes(trained));
    constexpr int most_ranges = 1280;  // as many as fit in a kernel's parameters
    cuda::mask_fill<most_ranges> fill(who, ctx, trained.data());
    for_each_trained_range(shards, [&](index_range bits) { fill.add(bits, true); });
    fill.enqueue();
  }
};

template <class Selected>
void for_each_selected(caller who, cuda_context const& ctx, masked_shards const& shards,
                       Selected const& selected) {
  cuda::launch_over_shards(who, ctx, shards, no_messages, cuda::visit_selected<Selected>, selected);
}

template <class Dense>
struct copy_selected {
  Dense dense;
  pointee<Dense>* packed;
  __device__ void operator()(std::int64_t element, std::int64_t r) const {
    packed[r] = dense[element];
  }
};

template <class Dense>
void gather_selected(caller who, cuda_context const& ctx, masked_shards const& shard,
                     Dense const& dense, pointee<Dense>* packed) {
  for_each_selected(who, ctx, shard, copy_selected<Dense>{dense, packed});
}

template <class F>
void for_each_trailer(caller who, cuda_context const& ctx, masked_shards const& shards,
                      message_set const& messages, F const& f) {
  cuda::trailer_table table;
  for_each_message(shards, messages, [&](shard_message const& m) {
    table.at[table.count++] = m.data + m.shape.bytes();
    if (table.count < cuda::shard_table::capacity && m.shard + 1 < shards.size()) return;
    cuda::launch(who, ctx, cuda::visit_trailers<F>, 1, cuda::warp_size, table, f);
    table.first += table.count;
    table.count = 0;
  });
}

}  // namespace scape::detail
