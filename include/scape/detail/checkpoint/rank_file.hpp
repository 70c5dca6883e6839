// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's file in a checkpoint folder: its shard of the weights, then the optimizer's state.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <ostream>
#include <span>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

inline constexpr magic_bytes weights_magic = {'s', 'c', 'a', 'p', 'e', 'w', 't', 's'};
inline constexpr std::uint32_t weights_version = 1;

template <class Optimizer>
concept has_parts = requires(Optimizer const& optimizer) {
  optimizer.part_optimizer();
};

//! One of scape's optimizers, or a class derived from one.
template <class Optimizer>
concept library_optimizer = has_parts<Optimizer> || requires {
  typename Optimizer::loaded_state;
};

//! The sparse_optimizer whose state a rank saves.
template <class Optimizer>
struct saved_share {
  Optimizer& optimizer;
  model_part part;
};

//! Returns the header fields that tie saved weights to their checkpoint, rank and shard.
inline std::array<std::int64_t, 7> weights_identity(checkpoint_set const& set, int rank,
                                                    std::int64_t n, std::int64_t begin) noexcept {
  return {set.run, set.id, set.step, set.ranks, rank, n, begin};
}

//! Translates `range` of an optimizer's vector into ranges of the model. The vector is the
//! concatenation of the model's ranges `runs`.
[[nodiscard]] inline run_list runs_within(run_list const& runs, index_range range) {
  run_list result;
  for (std::int64_t first = 0; auto const& run : runs) {
    auto const from = std::max(first, range.begin), end = std::min(first + run.size(), range.end);
    if (from < end) result.push_back({run.begin + from - first, run.begin + end - first});
    first += run.size();
  }
  return result;
}

//! Writes one shard of the model's `weights` as FP32, which represents 16-bit weights exactly.
//! `weights` is a pointer or a tensor table, as for_each_run() accepts; an absent tensor is written
//! as zeros. `l` is the layout of the optimizer's vector, which concatenates the model's `runs`.
template <class Weights>
void write_weights(caller who, std::ostream& out, checkpoint_set const& set, layout const& l,
                   run_list const& runs, int shard, Weights const& weights, copy_function copy) {
  auto const begin = l.begin(shard), count = l.shard_size(shard);
  hashing_writer to(who, out);
  to.write(weights_magic);
  to.value(weights_version);
  to.write(weights_identity(set, who.rank, l.size(), begin));
  to.value(count);
  to.hash();
  std::vector<float> floats;
  auto const write = [&](std::int64_t, auto const* run, std::int64_t n) {
    auto const length = static_cast<std::size_t>(n);
    if (run == nullptr) {
      for (std::size_t done = 0; done < length; done += floats.size()) {
        floats.assign(std::min(length - done, piece_length<float>), 0.0F);
        to.write(floats);
      }
      return;
    }
    for_each_piece(who, copy, std::span(run, length), [&](auto const& piece) {
      floats.resize(piece.size());
      std::ranges::transform(piece, floats.begin(), [](auto x) { return static_cast<float>(x); });
      to.write(floats);
    });
  };
  for (auto const& run : runs_within(runs, {begin, begin + count}))
    for_each_run(weights + run.begin, run.size(), write);
  to.hash();
}

template <class Reader>
index_range checked_weights_range(Reader const& from, std::int64_t n, std::int64_t begin,
                                  std::int64_t count) {
  if (begin < 0 || count < 0 || begin > n || count > n - begin)
    from.fail("the number of weights is wrong; the file is damaged");
  return {begin, begin + count};
}

//! Reads and validates the header of rank p's saved weights. Returns the range that they occupy in
//! the vector of `expected` weights. Without that number, the file's own count holds.
inline index_range read_weights_header(hashing_reader& from, checkpoint_set const& set, int p,
                                       std::optional<std::int64_t> expected) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  from.expect_same("the format version", from.value(std::uint32_t{}), weights_version);
  auto const got = from.value(std::array<std::int64_t, 7>{});
  auto const count = from.number(), begin = got[6], n = expected.value_or(got[5]);
  from.hash();
  from.expect_same("the model size differs: the weight count n", got[5], n);
  if (got != weights_identity(set, p, n, begin)) {
    from.fail(
        "the header does not match the filename, so the file is another one than its name says; "
        "was it renamed?");
  }
  return checked_weights_range(from, n, begin, count);
}

//! Reads saved weights that cover the model's ranges `runs`, and verifies their checksum. Values
//! within the ranges `wanted` go to `weights`, which holds those ranges back to back.
template <class Reader, class Weight>
void read_weight_values(Reader& from, run_list const& runs, run_list const& wanted,
                        std::span<Weight> weights) {
  std::vector<float> piece;
  for (std::int64_t done = 0, count = length_of(runs); done < count; done += std::ssize(piece)) {
    piece.resize(std::min(static_cast<std::size_t>(count - done), piece_length<float>));
    from.read(std::as_writable_bytes(std::span(piece)));
    for_each_overlap(runs_within(runs, {done, done + std::ssize(piece)}), wanted,
                     [&](std::int64_t first, std::int64_t to, std::int64_t n) {
                       std::transform(piece.begin() + first, piece.begin() + first + n,
                                      weights.begin() + to,
                                      [](float x) { return static_cast<Weight>(x); });
                     });
  }
  from.hash();
}

//! Copies an optimizer's vector from the host into its `runs` of the model's weights.
template <class Context, class Weight, class Weights>
void place_weights(caller who, Weight const* vector, run_list const& runs, Weights const& weights) {
  for (auto const& run : runs) {
    for_each_run(weights + run.begin, run.size(),
                 [&](std::int64_t offset, Weight* to, std::int64_t n) {
                   if (to == nullptr) return;
                   runtime<Context>::copy(who, to, vector + offset,
                                          static_cast<std::size_t>(n) * sizeof(Weight));
                 });
    vector += run.size();
  }
}

}  // namespace scape::detail
