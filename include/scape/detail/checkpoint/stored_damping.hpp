// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Rebuilds a rank's damping state from the damping sections that an earlier job saved.
//!
//! The new job may split a tensor into different matrices. Each new matrix inherits the basis of
//! the old matrix that overlaps it most and has the same number of columns. If some matrix inherits
//! no basis, the refresh schedule restarts with the frequent refreshes of the first training steps.
//!
//! The boost and the fade come with the basis, and the drift sums too if the matrix is the same.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/migrations/short_damping.hpp>
#include <scape/detail/geometry/reshard_plan.hpp>
#include <scape/detail/primitives/damping_plan.hpp>

namespace scape::detail {

template <class = void>
class stored_damping {
 public:
  //! `step` is the step at which training resumes. `plan` must outlive this object.
  stored_damping(caller who, damping_plan const& plan, std::int64_t step)
      : who_(who),
        plan_(&plan),
        step_(step),
        state_(plan.first_state()),
        shared_(plan.matrices.size()) {}

  //! Merges the damping section saved by a rank of the old node `node`. `runs` map that rank's
  //! vector to this rank's. Without `gives_bases`, only sketches are taken. All replicas must be
  //! given the same bases in the same order.
  SCAPE_COLD void add(std::span<std::byte const> section, std::span<reshard_run const> runs,
                      int node, bool gives_bases) {
    auto const from = parts_of(section);
    for (std::size_t i = 0; i < at(from.header.matrices); ++i) {
      auto const old = from.matrix(i);
      expect_within(from, old);
      for (auto const& whole : runs) {
        auto const run = whole.cut(old.begin - whole.from, old.rows * old.columns);
        for (auto const& m : plan_->touching({run.to, run.to + run.length})) {
          if (gives_bases) take_arguments(old, m);
          auto const shared = std::min(m.end(), run.to + run.length) - std::max(m.begin, run.to);
          bool const is_same = m.rows == old.rows && shared == m.rows * m.columns;
          if (m.columns != old.columns || m.transposed != old.transposed) continue;
          if (m.directions == 0 || old.directions == 0 || (m.transposed != 0 && !is_same)) continue;
          if (gives_bases) offer_basis(from, old, m, shared, is_same);
          if (old.observer == node && m.observer == who_.rank && is_same &&
              m.directions == old.directions) {
            std::memcpy(&state_[plan_->header.sketches() + at(m.sketch) * sizeof(float)],
                        from.sketches + at(old.sketch) * sizeof(float),
                        at(from.entries.sketch_floats(old)) * sizeof(float));
          }
        }
      }
    }
  }

  //! Calls f(matrix, whether the section stores its boost) for each stored matrix.
  template <class F>
  void for_each_matrix(std::span<std::byte const> section, F const& f) const {
    auto const from = parts_of(section);
    for (std::size_t i = 0; i < at(from.header.matrices); ++i) {
      expect_within(from, from.matrix(i));
      f(from.matrix(i), from.entries.have_boosts());
    }
  }

  [[nodiscard]] std::vector<std::byte> finish() {
    for (auto const& m : plan_->matrices) {
      if (m.directions > 0 && shared_[number_of(m)] == 0) start_ = step_;
    }
    std::memcpy(state_.data(), &start_, sizeof(start_));
    return std::move(state_);
  }

 private:
  struct section_parts {
    damping_header header;
    migrations::damping_entries entries;
    std::byte const *table, *current, *next, *sketches;
    std::span<std::byte const> drift;  //!< The sums of the current window, then those of the last.

    [[nodiscard]] damped_matrix matrix(std::size_t i) const noexcept {
      return entries.read(table, i);
    }
    [[nodiscard]] std::int64_t window_floats() const noexcept {
      return static_cast<std::int64_t>(drift.size() / 2 / sizeof(float));
    }
  };

  void expect_sound(bool ok) const {
    if (!ok) fail_checkpoint(who_, "the bases of damping in the file are corrupt");
  }
  [[nodiscard]] std::size_t number_of(damped_matrix const& m) const noexcept {
    return at(&m - plan_->matrices.data());
  }
  static bool within(std::int64_t x, std::int64_t most) noexcept { return x >= 0 && x <= most; }

  [[nodiscard]] section_parts parts_of(std::span<std::byte const> section) const {
    damping_header h;
    expect_sound(section.size() >= sizeof(h));
    std::memcpy(static_cast<void*>(&h), section.data(), sizeof(h));
    auto const size = std::ssize(section);
    expect_sound(h.start >= 0 && within(h.matrices, size) && within(h.message_bytes, size) &&
                 within(h.sketch_floats, size));
    migrations::damping_entries const entries(h, section.size());
    auto const missing = entries.missing_bytes();
    expect_sound(h.drift() <= section.size() + missing);
    auto const part = [&](std::size_t offset) { return section.data() + (offset - missing); };
    return {h,
            entries,
            section.data() + sizeof(h),
            part(h.current()),
            part(h.next()),
            part(h.sketches()),
            section.subspan(h.drift() - missing)};
  }
  void expect_within(section_parts const& from, damped_matrix const& m) const {
    auto const& h = from.header;
    constexpr auto longest = std::int64_t{1} << 60;
    expect_sound(m.columns > 0 && m.columns <= most_columns && within(m.directions, max_damping) &&
                 within(m.begin, longest) && within(m.rows, longest / m.columns) &&
                 within(m.message, h.message_bytes - m.message_bytes()) &&
                 within(m.sketch, h.sketch_floats - from.entries.sketch_floats(m)) &&
                 is_finite(m.decay_factor));
    if (!from.entries.have_boosts()) return;
    auto const is_magnitude = [](float x) { return bit_cast<std::uint32_t>(x) <= infinity_bits; };
    auto const [factor, peak_rate, updates, fade, padding] = m.boost;
    expect_sound(within(m.rows, longest / max_damping) &&
                 within(m.projections, from.window_floats() - m.rows * m.directions) &&
                 is_magnitude(m.rate) && is_magnitude(peak_rate) && is_magnitude(factor) &&
                 factor >= 1 && factor <= boost_state::most &&
                 within(updates, boost_state::window) &&
                 within(fade.withheld, damping_fade::whole));
  }

  //! Sets the field at byte `offset` of the new state's record of `m`.
  void write(damped_matrix const& m, std::size_t offset, auto const& value) {
    auto const record = sizeof(damping_header) + number_of(m) * sizeof(damped_matrix);
    std::memcpy(&state_[record + offset], &value, sizeof(value));
  }
  //! Copies the weight decay and the learning rate of the pending delayed update.
  void take_arguments(damped_matrix const& old, damped_matrix const& m) {
    write(m, offsetof(damped_matrix, decay_factor), old.decay_factor);
    write(m, offsetof(damped_matrix, rate), old.rate);
  }
  //! Copies the boost. Another set of rows begins with empty drift sums, so its boost stays as it
  //! is until they cover two windows.
  void take_boost(section_parts const& section, damped_matrix const& old, damped_matrix const& m,
                  bool is_same) {
    write(m, offsetof(damped_matrix, boost), old.boost);
    if (!is_same || m.directions != old.directions || section.drift.empty()) return;
    for (int const window : {0, 1}) {
      auto const from = at(window * section.window_floats() + old.projections) * sizeof(float);
      auto const to = at(window * plan_->projection_floats + m.projections) * sizeof(float);
      std::memcpy(&state_[plan_->header.drift() + to], &section.drift[from],
                  at(m.rows * m.directions) * sizeof(float));
    }
  }
  void offer_basis(section_parts const& section, damped_matrix const& old, damped_matrix const& m,
                   std::int64_t shared, bool is_same) {
    auto& best = shared_[number_of(m)];
    if (shared <= best) return;
    best = shared;
    start_ = std::max(
        start_, old.directions < m.directions ? step_ : std::min(section.header.start, step_));
    auto const directions = at(std::min(old.directions, m.directions));
    auto const copy = [&](std::byte const* from_messages, std::size_t to_messages) {
      auto const* const from = from_messages + at(old.message);
      basis_message const to(&state_[to_messages], m);
      std::fill_n(to.shares, m.directions, 0.0F);
      std::memcpy(to.shares, from, directions * sizeof(float));
      std::memcpy(to.codes, from + at(old.directions) * sizeof(float), directions * at(m.columns));
    };
    copy(section.current, plan_->header.current());
    copy(section.next, plan_->header.next());
    take_boost(section, old, m, is_same);
  }

  caller who_;
  damping_plan const* plan_;
  std::int64_t step_, start_ = 0;
  std::vector<std::byte> state_;
  // For each matrix, how many elements it shares with the old matrix whose basis it has inherited.
  std::vector<std::int64_t> shared_;
};

}  // namespace scape::detail
