// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Elias-Fano coding of masks on a stream. See host/mask_codec.hpp.

#include <algorithm>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/cuda/range_table.cuh>
#include <scape/detail/cuda/runtime.cuh>
#include <scape/detail/cuda/windows.cuh>

namespace scape::detail {

namespace cuda {

struct copy_plain {
  mask_word const* mask;
  mask_word* out;
  bool const* refused;
  __device__ void operator()(std::int64_t w) const { out[w] = is_skipped(refused) ? 0 : mask[w]; }
};

//! Buffers the bits that one thread sets in zeroed memory, in ascending word order. The thread's
//! first and last words may be shared with other threads and are written atomically; the rest use
//! plain stores.
class word_writer {
 public:
  __device__ explicit word_writer(mask_word* words) : words_(words) {}
  __device__ void add(std::uint64_t word, mask_word bits) {
    if (word != at_ && bits_ != 0) {
      if (first_) {
        finish();
      } else {
        words_[at_] = bits_;
      }
      first_ = false;
      bits_ = 0;
    }
    at_ = word;
    bits_ |= bits;
  }
  __device__ void finish() const {
    if (bits_ != 0) atomicOr(reinterpret_cast<unsigned long long*>(words_ + at_), bits_);
  }

 private:
  mask_word* words_;
  std::uint64_t at_ = 0;
  mask_word bits_ = 0;
  bool first_ = true;
};

//! Calls f(word, index of its first bit, number of set bits before it) for the first `words` mask
//! words of a shard, with one thread per word.
template <class F>
__device__ void for_each_word(ranked_mask const& mask, int shard, std::int64_t words, F const& f) {
  auto w = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
  if (w - lane_index() >= words) return;
  prefix_reader const prefix(mask, shard);
#pragma unroll 1
  for (; w - lane_index() < words; w += std::int64_t{gridDim.x} * blockDim.x) {
    auto const word = w < words ? mask.of_shard(shard)[w] : 0;
    auto const start = prefix.start(static_cast<int>((w - lane_index()) / window_words));
    int before = 0;
    cub::WarpScan<int>::TempStorage unused;  // a whole warp scans with shuffles
    cub::WarpScan<int>(unused).ExclusiveSum(__popcll(word), before);
    f(word, w * mask_word_bits, start.packed + before);
  }
}

[[nodiscard]] __device__ inline int lowest_bit(mask_word word) {
  return __ffsll(static_cast<long long>(word)) - 1;
}

//! Writes the Elias-Fano encoding of a shard's mask to `out`, which must be zeroed.
template <int Threads>
__global__ void __launch_bounds__(Threads)
    encode_mask(ranked_mask mask, mask_code code, mask_word* out, bool const* refused) {
  if (is_skipped(refused)) return;
  auto const upper_words = static_cast<std::uint64_t>(code.upper_words());
  for_each_word(mask, 0, mask_words(code.elements),
                [&](mask_word word, std::int64_t first, std::int64_t i) {
                  word_writer upper(out), lower(out);
                  word &= lanes_of(0, 0, code.elements - first);
                  for (; word != 0 && i < code.bits; word &= word - 1, ++i) {
                    code.add(i, first + lowest_bit(word), [&](std::uint64_t at, mask_word bits) {
                      at < upper_words ? upper.add(at, bits) : lower.add(at, bits);
                    });
                  }
                  upper.finish();
                  lower.finish();
                });
}

//! The encoding parameters of consecutive shards, starting at shard `first`, as a kernel parameter.
struct mask_codes {
  int first = 0;
  int own = 0;
  mask_code of[shard_table::capacity];
};
//! Decodes the peers' shards into the global `mask`, which must be zeroed. The input is not
//! validated here, but even corrupt input cannot cause a write outside its shard's block.
template <int Threads>
__global__ void __launch_bounds__(Threads)
    decode_masks(mask_codes const __grid_constant__ codes, ranked_mask in, mask_word* mask,
                 std::int64_t words) {
  auto const shard = codes.first + static_cast<int>(blockIdx.y);
  auto const code = codes.of[blockIdx.y];
  if (shard == codes.own || code.bits == 0) return;
  auto* const block = mask + shard * words;
  auto const* const from = in.of_shard(shard);
  if (code.low == mask_code::plain || code.low == mask_code::nothing) {
#pragma unroll 1
    for (auto w = std::int64_t{blockIdx.x} * Threads + threadIdx.x; w < mask_words(code.elements);
         w += std::int64_t{gridDim.x} * Threads) {
      block[w] = code.low == mask_code::plain ? from[w] : lanes_of(w, 0, code.elements);
    }
    return;
  }
  for_each_word(in, shard, code.upper_words(),
                [&](mask_word word, std::int64_t first, std::int64_t i) {
                  word_writer out(block);
                  for (; word != 0 && i < code.bits; word &= word - 1, ++i) {
                    auto const index =
                        static_cast<std::uint64_t>(code.index(from, i, first + lowest_bit(word)));
                    if (index >= static_cast<std::uint64_t>(code.elements)) break;
                    out.add(index / mask_word_bits, mask_word{1} << (index % mask_word_bits));
                  }
                  out.finish();
                });
}

inline constexpr int codec_threads = 128;

}  // namespace cuda

//! Enqueues the encoding of a shard's mask. If the device flag `*refused` is set, the encoding has
//! no bits set, so that every receiver's mask check fails too.
inline void encode_mask(caller who, cuda_context const& ctx, std::span<mask_word const> mask,
                        mask_code const& code, std::span<mask_word> out,
                        bool const* refused = nullptr) {
  if (code.low == mask_code::nothing) return;
  if (code.low == mask_code::plain) {
    return cuda::for_each_index(who, ctx, code.words(),
                                cuda::copy_plain{mask.data(), out.data(), refused});
  }
  runtime<cuda_context>::enqueue_clear(who, ctx, std::as_writable_bytes(out));
  arena scratch(ctx.scratch, who);
  constexpr int threads = cuda::codec_threads;
  cuda::launch(who, ctx, cuda::encode_mask<threads>,
               cuda::blocks_for(who, std::ssize(mask), threads), threads,
               cuda::rank_mask(who, ctx, mask, std::ssize(mask), scratch, false), code, out.data(),
               refused);
}

inline void decode_masks(caller who, cuda_context const& ctx, std::span<mask_word const> in,
                         std::span<mask_code const> codes, std::span<mask_word> mask) {
  runtime<cuda_context>::enqueue_clear(who, ctx, std::as_writable_bytes(mask));
  auto const ranks = std::ssize(codes), words = std::ssize(mask) / ranks;
  if (ranks == 1) return;
  arena scratch(ctx.scratch, who);
  auto const places = cuda::rank_mask(who, ctx, in, std::ssize(in) / ranks, scratch, false);
  cuda::mask_codes some;
  some.own = who.rank;
  for (; some.first < ranks; some.first += cuda::shard_table::capacity) {
    auto const count = std::min(static_cast<int>(ranks) - some.first, cuda::shard_table::capacity);
    std::copy_n(codes.begin() + some.first, count, some.of);
    constexpr int threads = cuda::codec_threads;
    cuda::launch(who, ctx, cuda::decode_masks<threads>, cuda::grid_for(who, words, threads, count),
                 threads, some, places, mask.data(), words);
  }
}

}  // namespace scape::detail
