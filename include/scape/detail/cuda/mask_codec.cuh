// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Elias-Fano coding of masks on a stream. See host/mask_codec.hpp.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/cuda/range_table.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/cuda/windows.cuh>
#include <scape/detail/mask_code.hpp>
#include <scape/detail/masked_shards.hpp>

namespace scape::detail {

namespace cuda {

struct copy_plain {
  mask_word const* mask;
  mask_word* out;
  bool const* refused;
  __device__ void operator()(std::int64_t w) const { out[w] = is_skipped(refused) ? 0 : mask[w]; }
};

struct fill_elements {
  mask_word* mask;
  std::int64_t elements;
  __device__ void operator()(std::int64_t w) const { mask[w] = lanes_of(w, 0, elements); }
};

//! Called for a mask's set bits: writes its code.
struct encode_bit {
  mask_code code;
  mask_word* out;
  bool const* refused;
  __device__ void operator()(std::int64_t index, std::int64_t i) const {
    auto const set = [&](auto word, mask_word bits) { store_lanes(out + word, bits, bits); };
    if (i < code.bits && !is_skipped(refused)) code.add(i, index, set);
  }
};
struct mask_codes {
  mask_code of[shard_table::capacity];  //!< of a table's shards
};
//! Into the blocks of a global mask, which are zeros. What a peer sent is not judged: nothing here
//! writes beyond its block, or more bits than it has.
template <int Threads>
__global__ void __launch_bounds__(Threads)
    decode_masks(shard_table shards, ranked_mask in, mask_codes const __grid_constant__ codes,
                 mask_word* mask, std::int64_t words) {
  for_each_window(shards, in, [&](int s, warp_window const& w) {
    auto const& code = codes.of[s];
    auto const p = std::int64_t{shards.first} + s;
    if (p == shards.own || code.low == mask_code::nothing || w.count == 0) return;
    auto* const block = mask + p * words;
    if (code.low == mask_code::plain) {
      auto const half = w.index * window_rows + w.lane;
      if (w.lane < window_rows && half < 2 * mask_words(code.elements)) {
        reinterpret_cast<std::uint32_t*>(block)[half] = w.half;
      }
      return;
    }
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const i = w.place + w.rank(r);
      if (!set || i >= code.bits) continue;
      auto const index = code.index(in.words + p * in.words_per_shard, i, w.element(r));
      if (index < code.elements) {
        auto const bit = mask_word{1} << (index % mask_word_bits);
        store_lanes(block + index / mask_word_bits, bit, bit);
      }
    }
  });
}

}  // namespace cuda

//! A mask that is `refused` travels without bits, which the check of every receiver notices.
inline void encode_mask(caller who, cuda_context const& ctx, std::span<mask_word const> mask,
                        mask_code const& code, std::span<mask_word> out,
                        bool const* refused = nullptr) {
  if (code.low == mask_code::nothing) return;
  if (code.low == mask_code::plain) {
    return cuda::for_each_index(who, ctx, code.words(),
                                cuda::copy_plain{mask.data(), out.data(), refused});
  }
  cuda::clear_words(who, ctx, out);
  cuda::launch_over_mask(who, ctx, mask, code.elements, cuda::visit_set<cuda::encode_bit>,
                         cuda::encode_bit{code, out.data(), refused});
}

inline void decode_masks(caller who, cuda_context const& ctx, std::span<mask_word const> in,
                         std::span<mask_code const> codes, std::span<mask_word> mask) {
  cuda::clear_words(who, ctx, mask);
  auto const ranks = std::ssize(codes), words = std::ssize(mask) / ranks;
  for (std::int64_t p = 0; p < ranks; ++p) {
    auto const& code = codes[static_cast<std::size_t>(p)];
    if (p == who.rank || code.low != mask_code::nothing || code.bits == 0) continue;
    cuda::for_each_index(who, ctx, words,
                         cuda::fill_elements{mask.data() + p * words, code.elements});
  }
  if (in.empty()) return;
  arena scratch(ctx.scratch, who);
  auto const places = cuda::rank_mask(who, ctx, in, std::ssize(in) / ranks, scratch, false);
  for (std::int64_t p = 0; p < ranks;) {
    cuda::shard_table table;
    cuda::mask_codes some;
    table.first = static_cast<int>(p);
    table.own = who.rank;
    for (; p < ranks && table.count < table.capacity; ++p) {
      some.of[table.count++] = codes[static_cast<std::size_t>(p)];
      table.begin[table.count] = table.count * places.words_per_shard * mask_word_bits;
    }
    constexpr int threads = cuda::window_threads;
    auto const blocks =
        cuda::blocks_for(who, table.count * places.windows_per_shard(), threads / cuda::warp_size);
    cuda::launch(who, ctx, cuda::decode_masks<threads>, blocks, threads, table, places, some,
                 mask.data(), words);
  }
}

}  // namespace scape::detail
