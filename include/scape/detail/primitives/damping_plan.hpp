// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Determines which matrices of a vector are damped, which rank estimates each matrix's basis (its
//! observer), and where their state is stored.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <numeric>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/arithmetic/damping_basis.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

inline void expect_directions(caller op, int directions) {
  expect(directions >= 0, op, "damping is negative; it is a number of directions, such as 8");
  expect_at_most(op, "damping", directions, max_damping);
}

//! Throws argument_error unless the spans say which of them are matrices. The message for a
//! missing shape ends with `alternative`.
SCAPE_COLD inline void expect_shapes(caller op, layout const& model, char const* alternative = "") {
  constexpr auto advice =
      "; set parameter_span::columns to the length of a row, or to 1 to leave a span undamped, "
      "such as a bias";
  bool any = model.size() == 0;
  for (auto const& span : model.spans()) {
    any = any || span.columns > 0 || takes_updates(span);
    if (span.policy == span_policy::frozen || span.length == 0 || takes_updates(span)) continue;
    auto const name = [&span] {
      return span.name.empty() ? concat({"the span at offset ", span.offset})
                               : concat({"span '", span.name, "'"});
    };
    if (span.columns == 0 && span.policy == span_policy::sparse)
      op.fail(concat({"damping needs the shape of ", name(), advice, alternative}));
    if (span.columns < 0 || (span.columns > 0 && span.length % span.columns != 0)) {
      op.fail(concat({name(), " has ", span.length, " elements, which are not whole rows of ",
                      span.columns, " columns"}));
    }
    if (span.rows < 0 ||
        (span.rows > 0 && (span.columns == 0 || span.length / span.columns % span.rows != 0))) {
      op.fail(concat({name(), " has ", span.length, " elements, which are not whole matrices of ",
                      span.rows, " rows and ", span.columns, " columns"}));
    }
  }
  if (!any) op.fail(concat({"damping needs shapes, and no span has one", advice, alternative}));
}

//! Appends entries to `to` for the range `elements` of a span, which starts at offset `begin` of
//! the optimizer's vector. Each matrix of a stacked tensor gets its own entry. A partial row gets
//! an entry with no damped directions, so that it still receives weight decay.
SCAPE_COLD inline void add_matrices(std::vector<damped_matrix>& to, parameter_span const& span,
                                    index_range elements, std::int64_t begin, int most_directions) {
  if (!has_matrices(span)) return;
  auto const n = span.columns,
             most_rows = span.rows > 0 ? std::min(span.rows, most_columns) : most_columns;
  for (auto next = elements.begin; next < elements.end;) {
    auto const left = elements.end - next;
    damped_matrix m{begin + next - elements.begin, 1, std::min(n - next % n, left)};
    if (m.columns == n) m.rows = std::min(left / n, most_rows - next / n % most_rows);
    m.directions =
        std::min<std::int64_t>(std::min(m.rows, n) / rank_per_direction, most_directions);
    if (span.transposed && m.directions > 0) {
      m.transposed = 1;
      std::swap(m.rows, m.columns);
    }
    m.group = span.group;
    m.lr_scale = span.lr_scale;
    m.decay_scale = span.lr_scale * span.decay_scale;
    next += m.rows * m.columns;
    to.push_back(m);
  }
}

//! The header of a rank's damping state. It is followed by the table of matrices, the current
//! bases, the next bases, the rank's gradient sketches, and the drift sums of two windows.
struct damping_header {
  //! The step from which the schedule of observations and refreshes counts.
  std::int64_t start = 0;
  std::int64_t matrices = 0, message_bytes = 0, sketch_floats = 0;

  // These functions return the byte offsets of the sections that follow the header.
  [[nodiscard]] std::size_t current() const noexcept {
    return sizeof(damping_header) + at(matrices) * sizeof(damped_matrix);
  }
  [[nodiscard]] std::size_t next() const noexcept { return current() + at(message_bytes); }
  [[nodiscard]] std::size_t sketches() const noexcept { return next() + at(message_bytes); }
  [[nodiscard]] std::size_t drift() const noexcept {
    return sketches() + at(sketch_floats) * sizeof(float);
  }
};

//! Selects the bases that one refresh renews: group `index` out of `count` groups. The default
//! selects all bases.
struct refresh_turn {
  std::int64_t index = 0, count = 1;
};

//! Assigns each damped matrix to the rank that estimates its basis, and lays out the damping
//! buffers. All ranks compute the same plan.
struct damping_plan {
  //! The refresh of all bases is spread over up to most_turns steps (turns), so that no step has to
  //! send them all. Each turn costs a collective, so a turn should send at least turn_bytes.
  static constexpr std::int64_t most_turns = 8, turn_bytes = 1 << 18;

  std::vector<damped_matrix> matrices;  //!< sorted by their offset in the vector
  //! Byte offsets that split each rank's encoded bases into most_turns nearly equal parts, followed
  //! by the total size.
  std::vector<std::int64_t> parts;
  //! The offsets of each rank's sketches among those of all ranks, followed by their total size.
  std::vector<std::int64_t> sketch_begins;
  damping_header header;
  std::int64_t basis_floats = 0, projection_floats = 0, observed_floats = 0, carry_floats = 0;

  SCAPE_COLD damping_plan(std::vector<damped_matrix> found, int ranks)
      : matrices(std::move(found)),
        parts(at(ranks * most_turns + 1)),
        sketch_begins(at(ranks + 1)) {
    auto const take = [](std::int64_t& end, std::int64_t n) { return std::exchange(end, end + n); };
    std::vector<std::int64_t> blocks(at(ranks)), sketched(blocks), observed(blocks), begins(blocks);
    for (auto& m : matrices) {
      m.observer = std::min_element(blocks.begin(), blocks.end()) - blocks.begin();
      auto const rank = at(m.observer);
      m.message = take(blocks[rank], m.message_bytes());
      m.sketch = take(sketched[rank], m.shape().sketch_floats());
      m.observed = take(observed[rank], m.rows * m.directions);
      m.basis = take(basis_floats, m.shape().floats());
      m.projections = take(projection_floats, m.rows * m.directions);
      header.sketch_floats = std::max(header.sketch_floats, sketched[rank]);
      observed_floats = std::max(observed_floats, observed[rank]);
      carry_floats = std::max(carry_floats, m.shape().segments() * m.directions);
    }
    for (std::size_t rank = 0; rank < blocks.size(); ++rank)
      begins[rank] = take(header.message_bytes, blocks[rank]);
    for (auto& m : matrices) {
      if (m.directions > 0) {
        m.boost.fade = {damping_fade::whole};
        auto const part = m.message * most_turns / blocks[at(m.observer)];
        parts[at(m.observer * most_turns + part + 1)] += m.message_bytes();
      }
      m.message += begins[at(m.observer)];
    }
    std::partial_sum(parts.begin(), parts.end(), parts.begin());
    std::partial_sum(sketched.begin(), sketched.end(), sketch_begins.begin() + 1);
    header.matrices = std::ssize(matrices);
  }

  [[nodiscard]] std::size_t state_bytes() const noexcept {
    return header.drift() + 2 * at(projection_floats) * sizeof(float);
  }
  [[nodiscard]] bool has_bases() const noexcept { return header.message_bytes > 0; }

  //! Returns the group of bases to refresh in `step`, if any. Each basis is refreshed once per
  //! refresh_interval().
  [[nodiscard]] SCAPE_NOINLINE std::optional<refresh_turn> turn_at(
      std::int64_t step) const noexcept {
    auto const age = step - header.start, interval = refresh_interval(age);
    auto const worthwhile = std::bit_floor(at(header.message_bytes / turn_bytes));
    auto const count = std::clamp<std::int64_t>(static_cast<std::int64_t>(worthwhile), 1,
                                                interval / observation_interval(age));
    auto const period = interval / count;
    if (age < 0 || age % period != 0) return std::nullopt;
    return refresh_turn{age / period % count, count};
  }
  //! Returns the byte range of the encoded bases that `rank` sends in `turn`. The ranks start at
  //! different parts to even out the turns, because ranks with few matrices all leave the same
  //! parts empty.
  [[nodiscard]] index_range messages_of(int rank, refresh_turn turn) const noexcept {
    auto const length = most_turns / turn.count;
    auto const first = rank * most_turns + (turn.index + rank) % turn.count * length;
    return {parts[at(first)], parts[at(first + length)]};
  }

  //! Returns the matrices that overlap `range`.
  [[nodiscard]] SCAPE_NOINLINE std::span<damped_matrix const> touching(
      index_range range) const noexcept {
    auto const first = std::partition_point(matrices.begin(), matrices.end(),
                                            [&](auto const& m) { return m.end() <= range.begin; });
    auto last = first;
    while (range.size() > 0 && last != matrices.end() && last->begin < range.end) ++last;
    return {first, last};
  }

  //! Returns the initial damping state, whose bases damp nothing yet.
  [[nodiscard]] SCAPE_COLD std::vector<std::byte> first_state() const {
    std::vector<std::byte> state(state_bytes());
    std::memcpy(state.data(), &header, sizeof(header));
    std::ranges::copy(std::as_bytes(std::span(matrices)), state.data() + sizeof(header));
    for (auto const& m : matrices) {
      basis_message const current(state.data() + header.current(), m),
          next(state.data() + header.next(), m);
      for (std::int64_t i = 0; i < m.directions * m.columns; ++i)
        current.codes[i] = next.codes[i] = basis_message::first_code(i);
    }
    return state;
  }
};

}  // namespace scape::detail
