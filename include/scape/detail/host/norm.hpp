// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gradient norms on the host. See arithmetic/norm.hpp for the order of additions.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/norm.hpp>
#include <scape/detail/arithmetic/staleness.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! A sum that is accumulated in `Lanes` partial sums and then reduced pairwise. A CUDA warp or
//! block adds in the same order, so both backends give the same result.
template <std::int64_t Lanes = 32>
class lane_sum {
 public:
  static constexpr std::int64_t lanes = Lanes;
  [[nodiscard]] double& operator[](std::int64_t i) noexcept { return sums_[at(i % lanes)]; }
  //! Replaces every lane's sum by f(lane, sum).
  template <class F>
  SCAPE_ALWAYS_INLINE void add(F const& f) noexcept {
    for (std::int64_t l = 0; l < lanes; ++l) {
      auto& sum = sums_[at(l)];
      sum = f(l, sum);
    }
  }
  template <std::size_t Step = Lanes / 2>
  [[nodiscard]] double total() noexcept {
    for (std::size_t l = 0; l < Step; ++l) sums_[l] += sums_[l + Step];
    if constexpr (Step > 1) {
      return total<Step / 2>();
    } else {
      return sums_[0];
    }
  }

 private:
  std::array<double, lanes> sums_ = {};
};

//! Returns the sum of squares of a window's n elements, without the frozen ones. `g` and the
//! optional bitmask `trained` both start at the window.
template <class T>
double square_of_window(T const* g, std::int64_t n, mask_word const* trained) noexcept {
  auto const plus_square = [g](std::int64_t i, double sum) {
    auto const x = static_cast<double>(static_cast<float>(g[i]));
    return fmadd(x, x, sum);
  };
  if (trained == nullptr && n == window_length) {
    lane_sum sum;  // It stays in registers, since no lane is indexed at run time.
    for (std::int64_t row = 0; row < window_length; row += 2 * sum.lanes) {
      prefetch_ahead(g + row);
      sum.add([&](std::int64_t lane, double old) {
        return plus_square(row + sum.lanes + lane, plus_square(row + lane, old));
      });
    }
    return sum.total();
  }
  lane_sum sum;
  for (std::int64_t row = 0; row < n; row += sum.lanes) {
    auto const word = trained == nullptr ? ~mask_word{0} : trained[row / mask_word_bits];
    if (word == ~mask_word{0} && row + sum.lanes <= n) {
      prefetch_ahead(g + row);
      sum.add([&](std::int64_t lane, double old) { return plus_square(row + lane, old); });
    } else {
      for (std::int64_t lane = 0; lane < std::min(sum.lanes, n - row); ++lane) {
        if (is_trained(trained, row + lane)) sum[lane] = plus_square(row + lane, sum[lane]);
      }
    }
  }
  return sum.total();
}
//! Sums per-window values in the CUDA kernels' order: first within each tile of windows, and then
//! across tiles.
inline double sum_of(std::span<double const> values) noexcept {
  lane_sum<sum_lanes> sum;
  for (std::int64_t first = 0; first < std::ssize(values); first += tile_windows) {
    lane_sum<tile_windows> tile;
    for (auto i = first; i < std::min(first + tile_windows, std::ssize(values)); ++i) {
      tile[i] = values[at(i)];
    }
    sum[first / tile_windows] += tile.total();
  }
  return sum.total();
}

//! Writes the squared norm of the gradient's non-frozen elements to `*square`. The result is
//! non-finite if any of those elements is.
template <class Gradient>
void squared_norm(caller who, host_context const& ctx, norm_shape const& shape,
                  mask_word const* trained, Gradient const& gradient, double* square) {
  arena scratch(ctx.scratch, who);
  auto const squares = scratch.take<double>(most_windows(shape));
  if (trained != nullptr) std::ranges::fill(squares, 0.0);
  auto const windows = for_each_range(
      shape, trained,
      [&](std::int64_t begin, std::int64_t n, mask_word const* bits, std::int64_t before) {
        ctx.parallel(n, [&](int part, int parts) {
          auto const [first, last] = part_of(window_count(n), part, parts);
          for (auto i = first; i < last; ++i) {
            alignas(64) window_values<pointee<Gradient>> room;
            auto const length = std::min(window_length, n - i * window_length);
            squares[at(before + i)] =
                square_of_window(read_window(gradient, begin + i * window_length, length, room),
                                 length, bits == nullptr ? nullptr : bits + i * window_words);
          }
        });
      });
  *square = sum_of(squares.first(at(windows)));
}

//! Returns one window's contribution to the squared norm that sum_and_measure() computes. The
//! arrays hold padded_lanes(count) values.
inline double square_of_sums(float const* sums, std::uint16_t const* steps, int count, float mean,
                             rule_scalars const& c) noexcept {
  lane_sum sum;
  for (int row = 0; row < count; row += vector_lanes) {
    auto* const lanes = &sum[row];
    for (int l = 0; l < vector_lanes; ++l) {
      auto const tau = static_cast<float>(steps[row + l]);
      auto const g = mean_gradient(sums[row + l] * mean, tau, c);
      lanes[l] = add_square(lanes[l], select(row + l < count, g, 0), tau);
    }
  }
  return sum.total();
}

//! Writes the gradient's squared norm to bound.square, then calls `bound` unless its state is null.
template <class Gradient, class Bound>
void own_norm(caller who, host_context const& ctx, norm_shape const& shape,
              mask_word const* trained, Gradient const& gradient, step_state const*,
              Bound const& bound) {
  squared_norm(who, ctx, shape, trained, gradient, bound.square);
  if (bound.state != nullptr) bound();
}

//! Writes the squared norm of tensor i to norms[i], then calls then(i).
template <class T, class Then>
void own_norms(caller who, host_context const& ctx, std::span<std::span<T const> const> tensors,
               tensor_norm* norms, Then const& then) {
  for (int i = 0; auto const tensor : tensors) {
    std::int64_t const whole[] = {0, std::ssize(tensor)};
    squared_norm(who, ctx, {whole, whole[1]}, nullptr, tensor.data(), &norms[i].square);
    then(i++);
  }
}

//! Sums the ranks' gradient messages for this rank's shard, and writes the squared norm of the mean
//! gradient to job.square. A backend may cache the sums in `scratch` and return them for the update
//! to reuse. The host does not, and returns null.
SCAPE_NOINLINE inline float const* sum_and_measure(caller, host_context const& ctx,
                                                   masked_shards const& shard,
                                                   measure_job const& job, arena& scratch) {
  if (job.square == nullptr) return nullptr;
  *job.square = 0;
  if (job.state->skipped) return nullptr;
  auto const n = shard.length(0);
  auto const squares = arena(scratch).take<double>(window_count(n));
  auto const& c = job.state->scalars;
  auto const mean = job.state->mean;
  auto const* const age = job.age;
  auto const ranges = shard.layout->group_ranges(shard.first);
  message_shape const shape(job.format, n, shard.count(0));
  windows(ctx, shard.mask, n).for_each([&](window const& w) {
    w.prefetch(age);
    if (w.count == 0) return static_cast<void>(squares[at(w.index)] = 0);
    alignas(64) window_values<> room;
    alignas(64) window_values<std::uint16_t> ages;
    auto const* const steps = w.load(age, ages);
    auto const* sums = sum_messages(w, shape, job.received, room);
    if (job.ranges != nullptr) {
      if (sums != room) std::copy_n(std::exchange(sums, room), w.lanes(), room);
      for_each_group(w, ranges, [&](auto const& range, std::int64_t first, std::int64_t last) {
        if (range.updates) std::fill(room + first, room + last, 0.0F);
      });
    }
    squares[at(w.index)] = square_of_sums(sums, steps, static_cast<int>(w.count), mean, c);
  });
  *job.square = sum_of(squares);
  return nullptr;
}

}  // namespace scape::detail
