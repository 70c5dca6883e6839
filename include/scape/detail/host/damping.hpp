// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Damps the rows of matrices on the host, and adds rows to the sketches from which the damping
//! bases are estimated. See arithmetic/damping.hpp.

#include <algorithm>
#include <array>
#include <cstdint>
#include <span>
#include <type_traits>
#include <utility>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/damping_basis.hpp>
#include <scape/detail/host/accumulate.hpp>
#include <scape/detail/host/damping_tiles.hpp>

namespace scape::detail {

[[nodiscard]] constexpr std::int64_t padded_columns(std::int64_t n) noexcept {
  return (n + basis_shape::column_unit - 1) & -basis_shape::column_unit;
}

//! Stores the n damped values `now`, which start at element `first` of the job's matrix. Depending
//! on the mode, they are added to the residual or overwrite the matrix.
template <class T>
void store_damped(row_job<T> const& job, row_pass const& pass, std::uint32_t job_seed,
                  float const* SCAPE_RESTRICT now, std::int64_t first, std::int64_t n) noexcept {
  auto const shift = first - job.window.begin;
  auto const begin = std::max<std::int64_t>(-shift, 0), end = std::min(job.window.end - first, n);
  auto const seed = job_seed + static_cast<std::uint32_t>(first);
  auto* const values = const_cast<T*>(job.values) + first;
  if (pass.mode == row_mode::add) {
    if (begin >= end) return;
    (residual_pointer{job.out, pass.how.to_float} + (shift + begin)).visit([&](auto* to) {
      add_run(pass.verdict(job).coefficient, now + begin, to, end - begin,
              seed + static_cast<std::uint32_t>(begin));
    });
  } else if constexpr (std::is_same_v<T, float>) {
    std::copy_n(now, n, values);
  } else {
    std::int64_t done = 0;
    if constexpr (std::is_same_v<T, bfloat16>)
      done = simd::round_leading<false>(1, now, values, n, seed);
    for (auto j = done; j < n; ++j)
      values[j] = damped_element(now[j], values[j], seed + static_cast<std::uint32_t>(j));
    auto* const rest = reinterpret_cast<float*>(job.out);
    for (auto j = begin; j < end; ++j)
      rest[shift + j] += rounding_error(now[j], static_cast<float>(values[j]));
  }
}

//! Damps a matrix tile_rows rows at a time, so that the rows stay in the cache between their
//! projection onto the basis and their correction.
template <class T>
class row_tiles {
 public:
  row_tiles(row_job<T> const& job, row_pass const& pass) noexcept
      : job_(job), pass_(pass), seed_(pass.seed(job)), columns_(job.shape.columns) {}

  SCAPE_NOINLINE void run(std::int64_t first_row, std::int64_t last_row) noexcept {
    for (auto row = first_row; row < last_row; row += tile_rows) {
      auto next = start(row, std::min<std::int64_t>(last_row - row, tile_rows));
      if (pass_.mode == row_mode::add) {
        project(ahead_of(job_.out, row_ * columns_ - job_.window.begin, sums().bytes(1)));
      } else {
        if (pass_.mode == row_mode::in_place) next.step /= 2;
        next = project(next);
      }
      correct(next);
    }
  }

  //! Begins the tile of `count` rows that starts at `row`, and returns a prefetcher for the next
  //! tile.
  read_ahead start(std::int64_t row, std::int64_t count) noexcept {
    row_ = row;
    count_ = count;
    loaded_ = -1;
    for (auto& each : factors_) each = {};
    return ahead_of(job_.values, (row + tile_rows) * columns_, sizeof(T));
  }
  //! The projections of the tile's row i onto the basis directions. start() resets them to zero.
  [[nodiscard]] float* projections(std::int64_t i) noexcept { return factors_[at(i)].data(); }
  //! Turns the tile's finished projections into correction factors, and corrects its rows unless
  //! the pass only projects.
  SCAPE_NOINLINE void correct(read_ahead ahead) noexcept {
    for (std::int64_t i = 0; i < count_; ++i) {
      for (int k = 0; k < job_.shape.directions; ++k)
        projections(i)[k] = pass_.factor(job_, row_ + i, k, projections(i)[k]);
    }
    if (pass_.mode != row_mode::project) subtract(ahead);
  }

 private:
  static constexpr std::int64_t chunk = segment_columns;
  static constexpr bool is_float = std::is_same_v<T, float>;

  [[nodiscard]] residual_pointer sums() const noexcept { return {job_.out, pass_.how.to_float}; }
  [[nodiscard]] strided_rows basis(std::int64_t column) const noexcept {
    return {job_.basis + column, job_.shape.stride(), job_.shape.directions};
  }
  //! Returns a prefetcher that covers one tile of `array`, from element `first`, in the course of
  //! one matrix product.
  [[nodiscard]] read_ahead ahead_of(void const* array, std::int64_t first,
                                    std::size_t element) const noexcept {
    return {
        reinterpret_cast<std::uintptr_t>(array) + at(first) * element,
        element * tile_rows * basis_shape::column_unit / at(std::max(job_.shape.directions, 1))};
  }

  //! Makes x_ point to n columns of the tile's rows, as zero-padded floats. A tile with fewer than
  //! tile_rows rows repeats its last row.
  void load(std::int64_t column, std::int64_t n) noexcept {
    if (std::exchange(loaded_, column) == column) return;
    for (std::int64_t i = 0; i < tile_rows; ++i) {
      auto const* const from = job_.values + (row_ + std::min(i, count_ - 1)) * columns_ + column;
      if constexpr (is_float) {
        x_[at(i)] = from;
        if (n == padded_columns(n)) continue;
      }
      for (std::int64_t j = 0; j < n; ++j) room_[i][j] = static_cast<float>(from[j]);
      std::fill(room_[i] + n, room_[i] + padded_columns(n), 0.0F);
      x_[at(i)] = room_[i];
    }
  }

  read_ahead project(read_ahead ahead) noexcept {
    for (std::int64_t column = 0; column < columns_; column += chunk) {
      auto const n = std::min(columns_ - column, chunk);
      load(column, n);
      ahead = project_tile(x_, basis(column), padded_columns(n), factors_, ahead);
    }
    return ahead;
  }

  //! Returns the tile's first element in a float residual that holds the whole tile, or else null.
  [[nodiscard]] float* float_sums() const noexcept {
    auto const first = row_ * columns_ - job_.window.begin;
    bool const holds = pass_.mode == row_mode::add && pass_.how.to_float && count_ == tile_rows &&
                       first >= 0 && first + tile_rows * columns_ <= job_.window.size();
    return holds ? reinterpret_cast<float*>(job_.out) + first : nullptr;
  }

  void subtract(read_ahead ahead) noexcept {
    auto* const to = float_sums();
    for (std::int64_t column = 0; column < columns_; column += chunk) {
      auto const n = std::min(columns_ - column, chunk);
      load(column, n);
      if (to != nullptr && n == padded_columns(n)) {
        ahead =
            combine_tile<true>(x_, factors_, basis(column), n,
                               {to + column, to + columns_ + column, to + 2 * columns_ + column},
                               ahead, pass_.verdict(job_).coefficient);
        continue;
      }
      by_tile_row<float*> out = {room_[0], room_[1], room_[2]};
      bool const direct = pass_.mode == row_mode::in_place && x_[0] != room_[0];
      for (std::size_t i = 0; direct && i < at(count_); ++i) out[i] = const_cast<float*>(x_[i]);
      ahead =
          combine_tile(x_, factors_, basis(column), padded_columns(n), out, ahead, job_.decay());
      for (std::int64_t i = 0; !direct && i < count_; ++i)
        store_damped(job_, pass_, seed_, room_[i], (row_ + i) * columns_ + column, n);
    }
  }

  alignas(64) float room_[tile_rows][chunk + projection_lanes];
  row_job<T> job_;
  row_pass pass_;
  std::uint32_t seed_;
  std::int64_t columns_, row_ = 0, count_ = 0;
  std::int64_t loaded_ = -1;  // the first column in x_
  by_tile_row<float const*> x_ = {};
  tile_factors factors_ = {};
};

//! Damps a matrix that is stored transposed (column-major), `width` rows at a time.
template <class T>
class transposed_tiles {
 public:
  transposed_tiles(row_job<T> const& job, row_pass const& pass) noexcept
      : job_(job), pass_(pass), seed_(pass.seed(job)) {}

  SCAPE_NOINLINE void run(std::int64_t first_row, std::int64_t last_row) noexcept {
    for (row_ = first_row; row_ < last_row; row_ += width) {
      count_ = std::min(last_row - row_, width);
      for (int k = 0; k < job_.shape.directions; k += group) project(k);
      if (pass_.mode != row_mode::project) subtract();
    }
  }

 private:
  static constexpr std::int64_t width = 64;
  static constexpr int group = 9;   // basis directions handled per pass over the rows
  static constexpr int depth = 16;  // columns handled per call of combine_tile()
  static_assert(group % tile_rows == 0, "combine_tile() writes tile_rows sums at a time");

  [[nodiscard]] float basis(int k, std::int64_t column) const noexcept {
    return job_.basis[k * job_.shape.stride() + column];
  }
  //! Copies a column of the tile into slot `slot` of x_ as floats, and prefetches column `column +
  //! ahead`.
  void load(int slot, std::int64_t column, std::int64_t ahead) noexcept {
    auto const* const from = job_.values + job_.element(row_, column);
    read_ahead next{reinterpret_cast<std::uintptr_t>(from) + at(ahead * job_.rows) * sizeof(T) - 64,
                    64};
    for (std::size_t byte = 0; byte <= width * sizeof(T); byte += 64) next();
    for (std::int64_t i = 0; i < count_; ++i) x_[slot * width + i] = static_cast<float>(from[i]);
  }

  //! Adds to `sums` the projection terms of every projection_lanes-th column in [j, end). These are
  //! the terms that one SIMD lane sums for a row-major matrix.
  void add_lane(int j, int end, int first, int directions, float (*sums)[width]) noexcept {
    tile_factors u = {};
    for (; j < end; j += depth * projection_lanes) {
      auto const n = std::min((end - j - 1) / projection_lanes + 1, depth);
      for (int c = 0; c < n; ++c)
        load(c, j + c * projection_lanes, std::int64_t{4} * projection_lanes);
      for (int k = 0; k < directions; ++k) {
        for (int c = 0; c < n; ++c)
          u[at(k % tile_rows)][at(c)] = basis(first + k, j + c * projection_lanes);
        if ((k + 1) % tile_rows != 0 && k + 1 < directions) continue;
        auto* const to = sums + (k - k % tile_rows);
        combine_tile({to[0], to[1], to[2]}, u, {x_, width, n}, width, {to[0], to[1], to[2]}, {});
      }
    }
  }
  //! Projects the segment that starts at `column` onto `directions` basis directions from index
  //! `first`, and accumulates the results in factors_.
  void add_segment(int column, int first, int directions) noexcept {
    alignas(64) float sums[projection_lanes][group][width] = {};
    auto const end = std::min(column + segment_columns, job_.shape.columns);
    for (int lane = 0; lane < projection_lanes; ++lane)
      add_lane(column + lane, end, first, directions, sums[lane]);
    auto const add = [](float* to, float const* terms) {
      for (std::int64_t i = 0; i < width; ++i) to[i] += terms[i];
    };
    for (int k = 0; k < directions; ++k) {
      for (int half = projection_lanes / 2; half > 0; half /= 2) {
        for (int lane = 0; lane < half; ++lane) add(sums[lane][k], sums[lane + half][k]);
      }
      add(factors_ + (first + k) * width, sums[0][k]);
    }
  }
  //! Computes each row's correction factors for the group of directions that starts at `first`.
  void project(int first) noexcept {
    auto const directions = std::min(job_.shape.directions - first, group);
    std::fill_n(factors_ + first * width, directions * width, 0.0F);
    for (int j = 0; j < job_.shape.columns; j += segment_columns) add_segment(j, first, directions);
    for (int k = first; k < first + directions; ++k) {
      for (std::int64_t i = 0; i < count_; ++i)
        factors_[k * width + i] = pass_.factor(job_, row_ + i, k, factors_[k * width + i]);
    }
  }

  void subtract() noexcept {
    by_tile_row<float*> const x = {x_, x_ + width, x_ + 2 * width};
    tile_factors u = {};
    for (int j = 0; j < job_.shape.columns; j += tile_rows) {
      auto const n = std::min(job_.shape.columns - j, tile_rows);
      for (int c = 0; c < n; ++c) {
        load(c, j + c, std::int64_t{2} * tile_rows);
        for (int k = 0; k < job_.shape.directions; ++k) u[at(c)][at(k)] = basis(k, j + c);
      }
      combine_tile({x[0], x[1], x[2]}, u, {factors_, width, job_.shape.directions}, width, x, {},
                   job_.decay());
      for (int c = 0; c < n; ++c)
        store_damped(job_, pass_, seed_, x[at(c)], job_.element(row_, j + c), count_);
    }
  }

  alignas(64) float x_[depth * width] = {}, factors_[max_damping * width] = {};
  row_job<T> job_;
  row_pass pass_;
  std::uint32_t seed_;
  std::int64_t row_ = 0, count_ = 0;
};

//! Projects or damps the rows of each job's matrix, as pass.mode says. The jobs' outputs must not
//! overlap.
template <class T>
void damp_rows(caller, host_context const& ctx, std::span<row_job<T> const> jobs,
               row_pass const& pass) {
  for (auto const& job : jobs) {
    if (pass.verdict(job).dropped) continue;
    ctx.parallel(job.rows * job.shape.columns, [&](int part, int parts) {
      auto const [first, last] = part_of(job.rows, part, parts);
      if (job.transposed) return transposed_tiles<T>(job, pass).run(first, last);
      row_tiles<T>(job, pass).run(first, last);
    });
  }
}

//! Runs the loops of arithmetic/damping_basis.hpp on one thread. It sums in the same order as
//! CUDA's block_team.
struct serial_team {
  SCAPE_HOST_DEVICE static void synchronize() noexcept {}
  template <class F>
  SCAPE_HOST_DEVICE void each(std::int64_t n, F const& f) const {
    for (std::int64_t j = 0; j < n; ++j) f(j);
  }
  template <class F>
  [[nodiscard]] SCAPE_HOST_DEVICE double sum(std::int64_t n, F const& f) const {
    double lanes[sum_lanes] = {};
    for (std::int64_t j = 0; j < n; ++j) lanes[j % sum_lanes] += f(j);
    return total_of(lanes);
  }
  template <class F>
  [[nodiscard]] SCAPE_HOST_DEVICE double largest(std::int64_t n, F const& f) const {
    double most = 0;
    for (std::int64_t j = 0; j < n; ++j) most = larger(most, f(j));
    return most;
  }

 private:
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE static double total_of(double* lanes) noexcept {
    for (int half = sum_lanes / 2; half > 0; half /= 2) {
      for (int l = 0; l < half; ++l) lanes[l] += lanes[l + half];
    }
    return lanes[0];
  }
};

inline constexpr std::int64_t sketch_columns = 160;
static_assert(sketch_rows <= max_damping, "tile_factors has one for each");

//! Adds one block of the matrix to its sketch: up to sketch_rows rows from `row`, and n <=
//! sketch_columns columns from `column`. The rows' projections must already be computed.
template <class T>
void sketch_block(row_job<T> const& job, float scale, std::int64_t row, std::int64_t column,
                  std::int64_t n) noexcept {
  std::int64_t const columns = job.shape.columns, directions = job.shape.directions;
  auto const rows = static_cast<int>(std::min<std::int64_t>(job.rows - row, sketch_rows));
  auto const add = [&](std::int64_t k, float const* SCAPE_RESTRICT terms) {
    auto* const to = reinterpret_cast<float*>(job.out) + k * columns + column;
    for (std::int64_t j = 0; j < n; ++j) to[j] += terms[j];
  };
  alignas(64) static constexpr float zeros[sketch_columns] = {};
  alignas(64) float x[sketch_rows * sketch_columns], sums[tile_rows][sketch_columns];
  std::fill_n(sums[0], n, 0.0F);
  for (int i = 0; i < rows; ++i) {
    auto const* const from = job.values + job.element(row + i, column);
    auto* const to = x + i * sketch_columns;
    auto const take = [&](std::int64_t j, T value) {
      to[j] = scale * static_cast<float>(value);
      sums[0][j] = fmadd(to[j], to[j], sums[0][j]);
    };
    if (job.transposed) {
      for (std::int64_t j = 0; j < n; ++j) take(j, from[j * job.rows]);
    } else {
      for (std::int64_t j = 0; j < n; ++j) take(j, from[j]);
    }
    std::fill(to + n, to + padded_columns(n), 0.0F);
  }
  add(directions, sums[0]);
  tile_factors factors = {};
  // Each block of columns prefetches its share of the next sketch_rows rows.
  auto const next = (row + sketch_rows) * columns + column * sketch_rows;
  read_ahead ahead{reinterpret_cast<std::uintptr_t>(job.values) + at(next) * sizeof(T),
                   sizeof(T) * basis_shape::column_unit / at((directions - 1) / tile_rows + 1)};
  for (std::int64_t first = 0; first < directions; first += tile_rows) {
    auto const count = std::min<std::int64_t>(directions - first, tile_rows);
    for (std::int64_t k = 0; k < count; ++k) {
      for (int i = 0; i < rows; ++i)
        factors[at(k)][at(i)] = scale * job.projections[(row + i) * directions + first + k];
    }
    ahead = combine_tile({zeros, zeros, zeros}, factors, {x, sketch_columns, rows},
                         padded_columns(n), {sums[0], sums[1], sums[2]}, ahead);
    for (std::int64_t k = 0; k < count; ++k) add(first + k, sums[k]);
  }
}

//! Adds each job's rows, scaled by the coefficient from pass.verdict(), to the sketch in job.out.
//! The rows' projections must already be computed.
template <class T>
void add_to_sketches(caller, host_context const& ctx, std::span<row_job<T> const> jobs,
                     row_pass const& pass) {
  for (auto const& job : jobs) {
    auto const verdict = pass.verdict(job);
    if (verdict.dropped) continue;
    ctx.parallel(job.rows * job.shape.columns, [&](int part, int parts) {
      auto const [first, last] = part_of(std::int64_t{job.shape.columns}, part, parts);
      for (std::int64_t row = 0; row < job.rows; row += sketch_rows) {
        for (auto j = first; j < last; j += sketch_columns)
          sketch_block(job, verdict.coefficient, row, j, std::min(last - j, sketch_columns));
      }
    });
    support_job<T>{job}(serial_team{});
  }
}

template <class Job>
SCAPE_NOINLINE void for_each_basis(caller, host_context const&, std::int64_t matrices,
                                   Job const& job) {
  for (std::int64_t number = 0; number < matrices; ++number) job(serial_team{}, number);
}

}  // namespace scape::detail
