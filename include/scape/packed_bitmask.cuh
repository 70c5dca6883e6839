// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! packed_bitmask on a stream. All memory is the device's, and functions of the caller are objects
//! with a __device__ call operator, which are copied.
//!
//! Functions enqueue their work on ctx.stream, whose device must be the current one, and return.
//! They first check what the host can see (argument_error), but not the mask's bits: those that do
//! not fit the other arguments are ignored. A failed CUDA call throws cuda_error.

#include <cub/block/block_reduce.cuh>

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <ranges>
#include <span>
#include <type_traits>

#include <scape/context/cuda.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/windows.cuh>
#include <scape/packed_bitmask.hpp>

namespace scape {
namespace detail::cuda {

//! A warp makes half words, which are little-endian.
template <class Predicate>
__global__ void __launch_bounds__(window_threads)
    pack(std::int64_t n, Predicate predicate, std::uint32_t* mask) {
  auto const lane = static_cast<int>(threadIdx.x) % warp_size;
  auto const warp = (std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x) / warp_size;
  auto const warps = std::int64_t{gridDim.x} * blockDim.x / warp_size;
  for (auto window = warp; window < window_count(n); window += warps) {
    unsigned flags = 0;  // bit r: of this lane's element in row r
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      auto const i = window * window_length + r * warp_size + lane;
      if (i < n && predicate(i)) flags |= 1U << r;
    }
    unsigned own = 0;
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      auto const row = __ballot_sync(~0U, (flags >> r & 1U) != 0);
      if (lane == r) own = row;
    }
    auto const half = window * window_rows + lane;
    if (lane < window_rows && half < 2 * mask_words(n)) mask[half] = own;
  }
}

template <class T, class Predicate>
struct predicate_of_value {
  T const* values;
  Predicate predicate;
  [[nodiscard]] __device__ bool operator()(std::int64_t i) const { return predicate(values[i]); }
};

template <class Word>
__global__ void __launch_bounds__(window_threads)
    add_set_bits(Word const* mask, std::int64_t n, unsigned long long* count) {
  using reduce = cub::BlockReduce<unsigned, window_threads>;
  __shared__ typename reduce::TempStorage memory;
  auto const step = std::int64_t{gridDim.x} * blockDim.x;
  unsigned bits = 0;
  auto w = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
  for (; w < n / mask_word_bits; w += step) bits += static_cast<unsigned>(__popcll(mask[w]));
  if (w < mask_words(n)) bits += static_cast<unsigned>(__popcll(mask[w] & lanes_of(w, 0, n)));
  bits = reduce(memory).Sum(bits);
  if (threadIdx.x == 0) atomicAdd(count, bits);
}

template <class Op>
struct combine_words {
  mask_word const* a;
  mask_word const* b;
  mask_word* out;
  std::int64_t n;
  Op op;
  __device__ void operator()(std::int64_t w) const { out[w] = op(a[w], b[w]) & lanes_of(w, 0, n); }
};

template <class Index>
struct write_index {
  Index* indices;
  std::int64_t capacity;
  __device__ void operator()(std::int64_t element, std::int64_t r) const {
    if (r < capacity) indices[r] = static_cast<Index>(element);
  }
};

//! Between a vector and its `capacity` values under the mask, in either direction.
template <bool Gather, class T>
__global__ void __launch_bounds__(window_threads)
    move_set(shard_entry shard, ranked_mask mask, T const* in, std::int64_t capacity, T* out) {
  for_each_window(shard, mask, [&](warp_window const& w) {
    if (w.count == 0) return;
    T values[window_rows];  // all are under way before the first is stored
#pragma unroll
    for (int step = 0; step < 2; ++step) {
#pragma unroll
      for (int r = 0; r < window_rows; ++r) {
        auto const bit = w.of_row(r);
        bool const set = bit.bits != 0 && w.inside(r);
        auto const rank = w.place + bit.rank, i = w.element(r);
        if (!set || rank >= capacity) continue;
        if (step == 0) {
          values[r] = in[Gather ? i : rank];
        } else {
          out[Gather ? rank : i] = values[r];
        }
      }
    }
  });
}

//! Refuses overlap among the buffers of a pass over a mask and the scratch memory that it uses.
inline void expect_ranking_buffers(caller who, cuda_context const& ctx,
                                   std::span<mask_word const> mask,
                                   named_buffer const& out = {"", std::span<std::byte>()},
                                   named_buffer const& in = {"", std::span<std::byte>()}) {
  auto const used = std::min(ctx.scratch.size(), rank_mask_bytes(std::ssize(mask), 1));
  expect_disjoint(who, {out, {"the scratch memory", ctx.scratch.first(used)}},
                  {in, {"the mask", mask}});
}

}  // namespace detail::cuda

namespace detail {

template <class Op>
void combine_masks(caller who, cuda_context const& ctx, mask_word const* a, mask_word const* b,
                   bitmask_view out, Op const& op) {
  expect_current_device(who, ctx);
  cuda::for_each_index(who, ctx, std::ssize(out.words),
                       cuda::combine_words<Op>{a, b, out.words.data(), out.size, op});
}

}  // namespace detail

namespace packed_bitmask {

//! Device scratch of for_each_set, unpack_indices, gather and scatter. Others need none.
//! @param elements  the mask's number of bits
[[nodiscard]] inline std::size_t scratch_bytes(std::int64_t elements) {
  return detail::cuda::rank_mask_bytes(mask_words(elements), 1);
}

//! Sets bit i to predicate(i), for i < n.
//! @param ctx        the stream
//! @param n          the number of elements
//! @param predicate  called once for each index
//! @param mask       output: mask_words(n) words, or a view of n elements
template <class Predicate>
void pack_if(cuda_context const& ctx, std::int64_t n, Predicate const& predicate,
             device_span<mask_word> mask) {
  constexpr auto op = "packed_bitmask::pack_if";
  detail::expect_current_device(op, ctx);
  detail::expect_mask(op, mask, n);
  constexpr auto threads = detail::cuda::window_threads;
  detail::cuda::launch(
      op, ctx, detail::cuda::pack<Predicate>,
      detail::cuda::blocks_for(op, detail::window_count(n), threads / detail::cuda::warp_size),
      threads, n, predicate, reinterpret_cast<std::uint32_t*>(mask.data()));
}

//! Sets bit i to predicate(values[i]).
//! @param ctx        the stream
//! @param values     an array of n elements
//! @param predicate  called once for each value
//! @param mask       output: mask_words(n) words, or a view of n elements
template <detail::array_like Values, class Predicate>
void pack_if(cuda_context const& ctx, Values const& values, Predicate const& predicate,
             device_span<mask_word> mask) {
  using value = detail::value_of<Values>;
  auto const v = detail::const_span(values);
  detail::expect_disjoint("packed_bitmask::pack_if", {{"the mask", mask}}, {{"the input", v}});
  pack_if(ctx, std::ssize(v),
          detail::cuda::predicate_of_value<value, Predicate>{v.data(), predicate}, mask);
}

//! Counts the set bits.
//! @param ctx   the stream
//! @param mask  of any length
//! @param out   output: one number in device memory
inline void count(cuda_context const& ctx, const_bitmask_view mask, std::int64_t* out) {
  constexpr auto op = "packed_bitmask::count";
  detail::expect_current_device(op, ctx);
  detail::expect_disjoint(op, {{"the output", out, 1}}, {{"the mask", mask.words}});
  detail::check_cuda(cudaMemsetAsync(out, 0, sizeof(*out), ctx.stream), op, "cudaMemsetAsync");
  constexpr auto threads = detail::cuda::window_threads;
  detail::cuda::launch(op, ctx, detail::cuda::add_set_bits<mask_word>,
                       detail::cuda::blocks_for(op, std::ssize(mask.words), 8 * threads), threads,
                       mask.words.data(), mask.size, reinterpret_cast<unsigned long long*>(out));
}
//! @copydoc count(cuda_context const&, const_bitmask_view, std::int64_t*)
inline void count(cuda_context const& ctx, device_span<mask_word const> mask, std::int64_t* out) {
  count(ctx, const_bitmask_view(mask, std::ssize(mask) * mask_word_bits), out);
}

//! Calls f(element, r) for the r-th set bit, for all r, in any order.
//! @param ctx   the stream, and scratch_bytes(n) of scratch memory
//! @param mask  of n bits
//! @param f     takes two std::int64_t; r counts from 0
template <class F>
void for_each_set(cuda_context const& ctx, const_bitmask_view mask, F const& f) {
  constexpr auto op = "packed_bitmask::for_each_set";
  detail::expect_current_device(op, ctx);
  detail::cuda::expect_ranking_buffers(op, ctx, mask.words);
  detail::cuda::launch_over_mask(op, ctx, mask.words, mask.size, detail::cuda::visit_set<F>, f);
}
//! @copydoc for_each_set(cuda_context const&, const_bitmask_view, F const&)
template <class F>
void for_each_set(cuda_context const& ctx, device_span<mask_word const> mask, F const& f) {
  for_each_set(ctx, const_bitmask_view(mask, std::ssize(mask) * mask_word_bits), f);
}

//! Writes the indices of the set bits in rising order.
//! @param ctx      the stream, and scratch_bytes(n) of scratch memory
//! @param mask     of n bits, whose indices must all fit in an Index
//! @param indices  output: one element per set bit; indices that find no room are dropped
template <std::integral Index>
void unpack_indices(cuda_context const& ctx, device_span<mask_word const> mask,
                    std::span<Index> indices) {
  detail::expect_index_type<Index>("packed_bitmask::unpack_indices", mask);
  detail::cuda::expect_ranking_buffers("packed_bitmask::unpack_indices", ctx, mask,
                                       {"the output", indices});
  for_each_set(ctx, mask, detail::cuda::write_index<Index>{indices.data(), std::ssize(indices)});
}

//! out[r] = in[i], with i the r-th set bit. Only memory near set bits is read.
//! @param ctx   the stream, and scratch_bytes(n) of scratch memory
//! @param mask  mask_words(n) words
//! @param in    n values
//! @param out   output: one value per set bit; values that find no room are dropped
template <class T>
requires std::is_trivially_copyable_v<T> && std::default_initializable<T>
void gather(cuda_context const& ctx, device_span<mask_word const> mask,
            device_span<std::type_identity_t<T> const> in, std::span<T> out) {
  constexpr auto op = "packed_bitmask::gather";
  detail::expect_current_device(op, ctx);
  detail::expect_mask(op, mask, std::ssize(in));
  detail::cuda::expect_ranking_buffers(op, ctx, mask, {"the output", out}, {"the input", in});
  detail::cuda::launch_over_mask(op, ctx, mask, std::ssize(in), detail::cuda::move_set<true, T>,
                                 in.data(), std::ssize(out), out.data());
}

//! out[i] = in[r], with i the r-th set bit; other elements of `out` are not touched.
//! @param ctx   the stream, and scratch_bytes(n) of scratch memory
//! @param mask  mask_words(n) words
//! @param in    one value per set bit; if it has fewer, the last set bits are ignored
//! @param out   output: n values
template <class T>
requires std::is_trivially_copyable_v<T> && std::default_initializable<T>
void scatter(cuda_context const& ctx, device_span<mask_word const> mask,
             device_span<std::type_identity_t<T> const> in, std::span<T> out) {
  constexpr auto op = "packed_bitmask::scatter";
  detail::expect_current_device(op, ctx);
  detail::expect_mask(op, mask, std::ssize(out));
  detail::cuda::expect_ranking_buffers(op, ctx, mask, {"the output", out}, {"the input", in});
  detail::cuda::launch_over_mask(op, ctx, mask, std::ssize(out), detail::cuda::move_set<false, T>,
                                 in.data(), std::ssize(in), out.data());
}

// More operations on views.

//! @copydoc pack_if(cuda_context const&, std::int64_t, Predicate const&, device_span<mask_word>)
template <class Predicate>
void pack_if(cuda_context const& ctx, std::int64_t n, Predicate const& predicate,
             bitmask_view mask) {
  detail::expect_equal("packed_bitmask::pack_if", "the size of the mask", mask.size, n);
  pack_if(ctx, n, predicate, mask.words);
}

//! @copydoc pack_if(cuda_context const&, Values const&, Predicate const&, device_span<mask_word>)
template <detail::array_like Values, class Predicate>
void pack_if(cuda_context const& ctx, Values const& values, Predicate const& predicate,
             bitmask_view mask) {
  detail::expect_equal("packed_bitmask::pack_if", "the size of the mask", mask.size,
                       std::ssize(detail::const_span(values)));
  pack_if(ctx, values, predicate, mask.words);
}

//! @copydoc unpack_indices(cuda_context const&, device_span<mask_word const>, std::span<Index>)
template <std::integral Index>
void unpack_indices(cuda_context const& ctx, const_bitmask_view mask, std::span<Index> indices) {
  detail::expect_index_type<Index>(mask);
  detail::cuda::expect_ranking_buffers("packed_bitmask::unpack_indices", ctx, mask.words,
                                       {"the output", indices});
  for_each_set(ctx, mask, detail::cuda::write_index<Index>{indices.data(), std::ssize(indices)});
}

//! @param ctx, mask, in, out  as for gather() on words; `in` has mask.size values
template <class T>
requires std::is_trivially_copyable_v<T> && std::default_initializable<T>
void gather(cuda_context const& ctx, const_bitmask_view mask,
            device_span<std::type_identity_t<T> const> in, std::span<T> out) {
  detail::expect_equal("packed_bitmask::gather", "the length of the input", std::ssize(in),
                       mask.size);
  gather(ctx, mask.words, in, out);
}

//! @param ctx, mask, in, out  as for scatter() on words; `out` has mask.size values
template <class T>
requires std::is_trivially_copyable_v<T> && std::default_initializable<T>
void scatter(cuda_context const& ctx, const_bitmask_view mask,
             device_span<std::type_identity_t<T> const> in, std::span<T> out) {
  detail::expect_equal("packed_bitmask::scatter", "the length of the output", std::ssize(out),
                       mask.size);
  scatter(ctx, mask.words, in, out);
}

// The same three for an output that is not a std::span, such as a thrust::device_vector.

//! @param ctx, mask, indices  as for a std::span of indices; `mask` is words or a view
template <detail::other_array Indices, class Mask>
void unpack_indices(cuda_context const& ctx, Mask const& mask, Indices&& indices) {
  unpack_indices(ctx, mask, detail::mutable_span(indices));
}
//! @param ctx, mask, in, out  as for a std::span `out`; `mask` is words or a view
template <detail::other_array Out, class Mask>
void gather(cuda_context const& ctx, Mask const& mask, device_span<detail::value_of<Out> const> in,
            Out&& out) {
  gather(ctx, mask, in, detail::mutable_span(out));
}
//! @param ctx, mask, in, out  as for a std::span `out`; `mask` is words or a view
template <detail::other_array Out, class Mask>
void scatter(cuda_context const& ctx, Mask const& mask, device_span<detail::value_of<Out> const> in,
             Out&& out) {
  scatter(ctx, mask, in, detail::mutable_span(out));
}

}  // namespace packed_bitmask
}  // namespace scape
