// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies and damps a weight update in one pass on the host. See arithmetic/damped_change.hpp.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/damped_change.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/host/damping.hpp>
#include <scape/detail/host/value_codec.hpp>

namespace scape::detail {

//! Reads the sparse weight update in a change_source in ascending element order, and decodes each
//! window (quantization block) only once.
class change_reader {
 public:
  //! The selected elements of a range within one window.
  struct piece {
    std::int64_t origin;  //!< the window's first element; the offsets in `at` are relative to it
    std::int64_t end, count;
    std::uint16_t const* at;
    float const* values;
  };

  change_reader(masked_shards const& shards, change_source const& source) noexcept
      : shards_(shards), source_(source) {}

  [[nodiscard]] bool replaces() const noexcept { return source_.format == wire::float32; }
  //! Returns the selected elements from `begin` up to `end` or the end of the window, whichever
  //! comes first. `begin` must not precede the end of a piece returned earlier.
  [[nodiscard]] SCAPE_NOINLINE piece read(std::int64_t begin, std::int64_t end) noexcept {
    if (begin >= origin_ + window_.length) advance_to(begin);
    end = std::min(end, origin_ + window_.length);
    auto const first = rank(begin - origin_);
    return {origin_, end, rank(end - origin_) - first, list_ + first, values_ + first};
  }

 private:
  //! Counts the window's set bits before its element i.
  [[nodiscard]] std::int64_t rank(std::int64_t i) const noexcept {
    if (i == window_.length) return window_.count;
    auto const word = at(i / mask_word_bits);
    auto const below = (mask_word{1} << i % mask_word_bits) - 1;
    return count_set({window_.words, word}) + std::popcount(window_.words[word] & below);
  }
  void advance_to(std::int64_t element) noexcept {
    auto& w = window_;
    if (element >= source_.begin[shard_ + 1]) {
      shard_ = source_.shard_of(element);
      shape_ = {source_.format, shards_.length(shard_), shards_.count(shard_)};
      w = {};
    }
    auto const* const mask = shards_.block(shard_);
    do {
      w.place += w.count + w.count % 2;
      w.begin += w.length;
      w.length = std::min(window_length, shape_.elements - w.begin);
      w.words = mask + w.begin / mask_word_bits;
      w.count = count_set({w.words, at(mask_words(w.length))});
      origin_ = source_.begin[shard_] + w.begin;
    } while (element >= origin_ + w.length);
    if (w.count == 0) return;
    w.index = w.begin / window_length;
    list_bits({w.words, at(mask_words(w.length))}, w.count, list_);
    values_ = decode(w, shape_, source_.message[shard_], room_);
  }

  alignas(64) window_values<> room_ = {};
  bit_list list_ = {};
  masked_shards const& shards_;
  change_source const& source_;
  int shard_ = -1;
  message_shape shape_;
  window window_ = {};
  std::int64_t origin_ = 0;
  float const* values_ = room_;
};

//! Applies and damps one matrix's weight update, tile_rows rows at a time.
template <class T>
class changed_tiles {
 public:
  changed_tiles(change_job<T> const& job, row_pass const& pass, change_reader& reader) noexcept
      : tiles_(job, pass), job_(job), reader_(reader) {}

  SCAPE_NOINLINE void run(std::int64_t first_row, std::int64_t last_row) noexcept {
    for (auto row = first_row; row < last_row; row += tile_rows) {
      auto const count = std::min<std::int64_t>(last_row - row, tile_rows);
      ahead_ = tiles_.start(row, count);
      ahead_.step /= 2;  // change_row() prefetches the other half of the next tile
      for (std::int64_t i = 0; i < count; ++i) change_row(row + i, tiles_.projections(i));
      if (job_.corrects) tiles_.correct(ahead_);
    }
  }

 private:
  using piece = change_reader::piece;

  void change_row(std::int64_t row, float* projections) noexcept {
    std::int64_t const columns = job_.shape.columns, directions = job_.shape.directions;
    for (std::int64_t column = 0; column < columns; column += segment_columns) {
      auto const carry = column / segment_columns * directions, first = row * columns;
      alignas(32) float sums[max_damping] = {};
      if (row == 0 && job_.carry_in != nullptr)
        std::copy_n(job_.carry_in + carry, directions, sums);
      auto next = job_.origin + std::max(first + column, job_.changed.begin);
      auto const end = job_.origin + std::min({first + column + segment_columns, first + columns,
                                               job_.changed.end});
      while (next < end) {
        auto const p = reader_.read(next, end);
        if (p.count > 0 || job_.corrects) ahead_.fetch(at(p.end - next) * sizeof(T) / 2);
        change_piece(p, const_cast<T*>(job_.values) + first, p.origin - job_.origin - first, sums);
        next = p.end;
      }
      if (job_.carry_out != nullptr) std::copy_n(sums, directions, job_.carry_out + carry);
      for (std::int64_t k = 0; k < directions; ++k) projections[k] += sums[k];
    }
  }

  //! Applies the updates in `p` to a row of weights, and adds their projections onto the damping
  //! basis to `sums`. `column` is the column at which the piece's window begins.
  void change_piece(piece const p, T* row, std::int64_t column, float* sums) const noexcept {
    bool const replaces = reader_.replaces();
    window_values<> gains;
    auto const apply = [&](std::int64_t r, std::int64_t j) {
      auto const old = row[j], now = followed(replaces, old, p.values[r]);
      row[j] = now;
      return gains[r] = static_cast<float>(now) - static_cast<float>(old);
    };
    auto const project = [&](int first, auto const& gain) {
      auto const* const u = job_.basis + job_.shape.by_column(first);
      auto sum = float_lanes::load_half(sums + first);
      for (std::int64_t r = 0; r < p.count; ++r) {
        auto const j = column + p.at[r];
        sum.add_half<false>(float_lanes::all(gain(r, j)),
                            float_lanes::load_half(u + j * direction_group));
      }
      sum.store_half(sums + first);
    };
    if (job_.shape.directions == 0) {
      for (std::int64_t r = 0; r < p.count; ++r) apply(r, column + p.at[r]);
      return;
    }
    project(0, apply);
    for (int k = direction_group; k < job_.shape.directions; k += direction_group)
      project(k, [&](std::int64_t r, std::int64_t) { return gains[r]; });
  }

  row_tiles<T> tiles_;
  change_job<T> const& job_;
  change_reader& reader_;
  read_ahead ahead_;
};

//! Applies the weight update in `source` to the jobs' matrices and damps it. `shards` holds the
//! update's mask. The jobs must be sorted by offset and must not overlap.
template <class T>
void apply_damped(caller, host_context const& ctx, masked_shards const& shards,
                  change_source const& source, std::span<change_job<T> const> jobs,
                  row_pass const& pass) {
  if (is_skipped(pass.skip)) return;
  auto const begin = jobs.front().origin;
  auto const n = jobs.back().origin + jobs.back().changed.end - begin;
  ctx.parallel(n, [&](int part, int parts) {
    auto const [first, last] = part_of(n, part, parts);
    change_reader reader(shards, source);
    for (auto const& job : jobs) {
      auto const rows_begun = [&](std::int64_t element) {
        auto const rows =
            (begin + element - job.origin + job.shape.columns - 1) / job.shape.columns;
        return std::clamp<std::int64_t>(rows, 0, job.rows);
      };
      changed_tiles<T>(job, pass, reader).run(rows_begun(first), rows_begun(last));
    }
  });
}

}  // namespace scape::detail
