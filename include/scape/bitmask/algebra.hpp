// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Set algebra on packed masks. All masks of a call have the same size, and `out` is one of the
//! inputs or overlaps neither (argument_error otherwise). No scratch memory is needed. With a
//! cuda_context, which needs <scape/packed_bitmask.cuh>, the work is enqueued on ctx.stream.

#include <cstddef>
#include <cstdint>

#include <scape/bitmask/view.hpp>
#include <scape/concepts.hpp>
#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/error.hpp>

namespace scape {
namespace detail {

struct bit_and_words {
  SCAPE_HOST_DEVICE mask_word operator()(mask_word a, mask_word b) const { return a & b; }
};
struct bit_or_words {
  SCAPE_HOST_DEVICE mask_word operator()(mask_word a, mask_word b) const { return a | b; }
};
struct bit_xor_words {
  SCAPE_HOST_DEVICE mask_word operator()(mask_word a, mask_word b) const { return a ^ b; }
};
struct and_not_words {
  SCAPE_HOST_DEVICE mask_word operator()(mask_word a, mask_word b) const { return a & ~b; }
};

//! The host implementation of combine(). Argument-dependent lookup finds the CUDA overload in
//! packed_bitmask.cuh.
template <class Op>
void combine_masks(caller, host_context const& ctx, mask_word const* a, mask_word const* b,
                   bitmask_view out, Op const& op) {
  auto const words = std::ssize(out.words);
  ctx.parallel(words, [&, to = out.words.data()](int part, int parts) {
    auto const [first, last] = part_of(words, part, parts);
    for (auto w = first; w < last; ++w) to[w] = op(a[w], b[w]);
  });
  if (words > 0) out.words.back() &= lanes_of(words - 1, 0, out.size);
}

}  // namespace detail

namespace packed_bitmask {

//! out = op(a, b), word by word. On CUDA, `op` has a __device__ call operator.
template <class Op, execution_context Context = host_context>
void combine(Context const& ctx, const_bitmask_view a, const_bitmask_view b, bitmask_view out,
             Op const& op) {
  constexpr detail::caller who = "packed_bitmask::combine";
  detail::expect_equal(who, "the size of the second mask", b.size, a.size);
  detail::expect_equal(who, "the size of the output", out.size, a.size);
  for (auto const in : {a.words, b.words}) {
    if (in.data() == out.words.data()) continue;
    detail::expect_disjoint(who, {{"the output", out.words}}, {{"a part of an input", in}});
  }
  combine_masks(who, ctx, a.words.data(), b.words.data(), out, op);
}

//! Writes the intersection of `a` and `b` to `out`.
template <execution_context Context = host_context>
void bit_and(Context const& ctx, const_bitmask_view a, const_bitmask_view b, bitmask_view out) {
  combine(ctx, a, b, out, detail::bit_and_words{});
}

//! Writes the union of `a` and `b` to `out`.
template <execution_context Context = host_context>
void bit_or(Context const& ctx, const_bitmask_view a, const_bitmask_view b, bitmask_view out) {
  combine(ctx, a, b, out, detail::bit_or_words{});
}

//! Writes the symmetric difference of `a` and `b` to `out`.
template <execution_context Context = host_context>
void bit_xor(Context const& ctx, const_bitmask_view a, const_bitmask_view b, bitmask_view out) {
  combine(ctx, a, b, out, detail::bit_xor_words{});
}

//! Difference: the elements of `a` that are not in `b`.
template <execution_context Context = host_context>
void and_not(Context const& ctx, const_bitmask_view a, const_bitmask_view b, bitmask_view out) {
  combine(ctx, a, b, out, detail::and_not_words{});
}

}  // namespace packed_bitmask
}  // namespace scape
