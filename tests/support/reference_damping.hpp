// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The damping of one matrix as plain serial loops, in the documented order of sums. It shares only
//! a hash with the library.

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/arithmetic/accumulate.hpp>

namespace scape::testing {

class reference_matrix {
 public:
  using floats = std::vector<float>;

  //! Every vector below has the matrix from `begin` on.
  reference_matrix(std::size_t begin, std::size_t rows, std::size_t columns, std::size_t directions,
                   bool fused, bool transposed)
      : begin_(begin),
        rows_(rows),
        n_(columns),
        r_(directions),
        fused_(fused),
        transposed_(transposed),
        next_shares_(r_),
        next_(r_, floats(n_)),
        sketch_(r_ + 1, floats(n_)) {
    for (std::size_t i = 0; i < r_ * n_; ++i) next_[i / n_][i % n_] = first_code(i);
    adopt(0);
  }

  [[nodiscard]] std::size_t message_bytes() const { return (r_ * (n_ + 4) + 15) / 16 * 16; }

  [[nodiscard]] floats project(std::span<float const> x) const {
    return project(16, [&](std::size_t e) { return x[e]; });
  }
  //! The projections of what x has gained. The optimizer projects the gain itself, where it can.
  [[nodiscard]] floats gains(std::span<float const> x, std::span<float const> before,
                             bool is_update) const {
    if (is_update && !transposed_)
      return project(1, [&](std::size_t e) { return x[e] - before[e]; });
    auto result = project(x);
    if (!before.empty())
      std::ranges::transform(result, project(before), result.begin(), std::minus{});
    return result;
  }

  //! Damps what x has gained since it was `before`, or all of it.
  void damp(std::span<float> x, std::span<float const> before, bool is_update) const {
    for (std::size_t p = 0; auto const gained : gains(x, before, is_update)) {
      auto const shrink = narrow(1 - (is_update ? boosted(p % r_) : kept_[p % r_]));
      auto const factor = std::abs(gained) < 0x1p100F ? -gained * shrink : 0;
      for (std::size_t j = 0; j < n_; ++j) add(x[at(p / r_, j)], factor, u_[p % r_][j]);
      ++p;
    }
  }

  [[nodiscard]] float boost() const { return boost_; }
  //! Adapts the boost for an update from the weights `before` to `after`, before it is damped.
  void follow(std::span<float const> after, std::span<float const> before, float rate) {
    auto const safe = 0.3 * rms(before) / (double{rate} * std::sqrt(static_cast<double>(n_)));
    bool const rises = rate > peak_rate_;
    if (rises) {
      auto const same_step = double{boost_} * double{peak_rate_} / double{rate};
      boost_ =
          bounded(peak_rate_ == 0 ? safe : std::max(same_step, std::min<double>(safe, boost_)));
      peak_rate_ = rate;
    }
    if (rate > 0 && updates_++ == 16) {
      follow_drift(rises ? 1 : 2);
      peak_rate_ = rate;
      updates_ = 1;
    }
    if (rate > 0 && strength_ > 0 && strength_ < 256)
      boost_ = bounded(is_thin() ? useful_boost() : std::min(5 * safe, useful_boost()));
    std::ranges::transform(drift_, gains(after, before, true), drift_.begin(), std::plus{});
  }

  void observe(std::span<float const> g, float scale) {
    auto const p = project(g);
    for (std::size_t e = 0; e < (r_ + 1) * n_; ++e) {
      auto const k = e / n_, j = e % n_;
      for (std::size_t first = 0; first < rows_; first += 32) {
        float sum = 0;
        for (auto i = first; i < std::min(first + 32, rows_); ++i) {
          auto const x = scale * g[at(i, j)];
          add(sum, k == r_ ? x : scale * p[i * r_ + k], x);
        }
        sketch_[k][j] += sum;
      }
    }
    std::vector<std::size_t> used;
    for (std::size_t i = 0; i < rows_; ++i) {
      bool any = false;
      for (std::size_t j = 0; j < n_; ++j) any = any || g[at(i, j)] != 0;
      if (any) used.push_back(i);
    }
    bool const is_cleared = 4 * used_rows_ > rows_ || narrow(1 - kept_[0]) != 0;
    if (is_cleared) witness_.reset();
    if (!is_cleared && 4 * used.size() > rows_) look_for_mask(g, p, used);
    if (!witness_) refuted_ = 0;
    used_rows_ = witness_ ? 0 : std::max(used_rows_, used.size());
  }

  void refresh() {
    auto const trace = dot(sketch_[r_], floats(n_, 1));
    auto const used_columns = n_ - static_cast<std::size_t>(std::ranges::count(sketch_[r_], 0.0F));
    auto const most = 4 * used_rows_ <= rows_ ? 0 : std::min(used_rows_, used_columns) / 4;
    for (std::size_t k = 0; trace > 0x1p-100 && trace < 0x1p120 && k < r_; ++k) {
      auto& v = sketch_[k];
      double const seen = narrow(0.5 / trace), known = shares_[k] / 2;
      double const mixed = narrow(0x1p-21 / std::sqrt(static_cast<double>(n_)));
      for (std::size_t j = 0; j < n_; ++j) {
        v[j] = narrow(seen * double{v[j]} + known * double{u_[k][j]} +
                      mixed * double{first_code(k * n_ + j)});
        if (sketch_[r_][j] == 0) v[j] = 0;
      }
      for (auto const& q : std::span(sketch_).first(k)) {
        double const along = narrow(dot(v, q));
        for (std::size_t j = 0; j < n_; ++j) v[j] = narrow(double{v[j]} - along * double{q[j]});
      }
      next_shares_[k] = narrow(normalize(v));
      if (k >= most) next_shares_[k] = 0;
      next_[k] = codes_of(v);
    }
    used_rows_ = 0;
    sketch_.assign(r_ + 1, floats(n_));
  }

  //! Damping gets at least `strength` / 256 of its full strength.
  void adopt(int strength = 256) {
    strength_ = std::max(strength_, strength);
    u_ = next_;
    shares_ = next_shares_;
    for (auto& u : u_) {
      for (auto& x : u) x *= std::abs(x);
      normalize(u);
    }
    double others = 1;
    for (double const share : shares_) others -= share;
    auto const mean = std::max(others, 0.0) / static_cast<double>(n_ - r_);
    kept_.clear();
    for (double const s : shares_)
      kept_.push_back(faded(s > mean ? std::max(std::sqrt(mean / s), 1.0 / 32) : 1));
    auto const plain = adam_steps(mean, std::vector(r_, 1.0)), damped = adam_steps(mean, kept_);
    bounds_.clear();
    for (std::size_t k = 0; k < r_; ++k) {
      auto const pace = damped[k] > 0 ? plain[k] / (kept_[k] * damped[k]) : 1;
      bounds_.push_back(narrow(std::max(is_thin() ? pace : pace / 2, unboosted(kept_[k]))));
    }
  }

 private:
  void look_for_mask(std::span<float const> g, floats const& p,
                     std::vector<std::size_t> const& used) {
    auto const& energy = sketch_[r_];
    if (witness_) {
      auto const [i, j] = *witness_;
      if (g[at(i, j)] == 0 && energy[j] != 0 && std::ranges::count(used, i) == 1) return;
      refuted_ += g[at(i, j)] == 0 ? 0 : 1;
      witness_.reset();
    }
    std::uint64_t largest = 0;
    for (auto const i : refuted_ < 3 ? used : std::vector<std::size_t>{}) {
      auto zeros = energy;
      for (std::size_t j = 0; j < n_; ++j) zeros[j] = g[at(i, j)] == 0 ? energy[j] : 0;
      auto const best = std::ranges::max_element(zeros);
      double row = 0;
      for (double const x : std::span(p).subspan(i * r_, r_)) row += x * x;
      auto const size = std::bit_cast<std::uint64_t>(row * double{*best}) >> 41 | 1;
      if (*best == 0 || size < largest) continue;
      largest = size;
      witness_ = {i, best - zeros.begin()};
    }
  }
  //! Returns Adam's step along each direction, for a unit gradient along it, if gradients keep
  //! these fractions of the directions.
  [[nodiscard]] std::vector<double> adam_steps(double mean, std::vector<double> const& kept) const {
    auto squares = u_;
    floats scales(n_, narrow(std::max(mean, 0x1p-60)));
    for (std::size_t k = 0; k < r_; ++k) {
      auto const share = double{shares_[k]} * double{narrow(kept[k] * kept[k])};
      double const excess = narrow(std::max(share - mean, 0.0));
      for (std::size_t j = 0; j < n_; ++j) {
        squares[k][j] *= u_[k][j];
        scales[j] = narrow(double{scales[j]} + excess * double{squares[k][j]});
      }
    }
    for (auto& x : scales) x = narrow(1 / std::sqrt(double{x}));
    std::vector<double> steps(r_);
    std::ranges::transform(squares, steps.begin(), [&](auto const& s) { return dot(s, scales); });
    return steps;
  }
  [[nodiscard]] double faded(double k) const {
    double power = 1;
    for (int part = 256, left = strength_; left > 0; part /= 2, k = std::sqrt(k)) {
      if (left >= part) power *= k;
      left %= part;
    }
    return power;
  }
  [[nodiscard]] double useful_boost() const {
    double most = 1;
    for (std::size_t k = 0; k < r_; ++k) most = std::max(most, bounds_[k] / unboosted(kept_[k]));
    return most;
  }
  [[nodiscard]] bool is_thin() const { return std::min(rows_, n_) < 32; }
  [[nodiscard]] double unboosted(double k) const {
    return is_thin() ? k : std::sqrt(k * std::sqrt(k));
  }
  [[nodiscard]] double boosted(std::size_t k) const {
    return std::min(double{boost_} * double{narrow(unboosted(kept_[k]))}, bounds_[k]);
  }
  static float bounded(double boost) { return narrow(std::clamp(boost, 1.0, 1024.0)); }
  [[nodiscard]] double rms(std::span<float const> weights) const {
    auto const size = rows_ * n_;
    floats sample(std::min<std::size_t>(size, 1024));
    for (std::uint32_t i = 0; i < sample.size(); ++i) {
      auto const first = begin_ + i * size / sample.size();
      sample[i] = weights[first + detail::scrambled(i) % (size / sample.size())];
      if (std::abs(sample[i]) >= 16) sample[i] = 0;
    }
    return std::sqrt(dot(sample, sample) / static_cast<double>(sample.size()));
  }
  void follow_drift(double most_growth) {
    double all_now = 0, all_before = 0, all_along = 0, cosines = 0, sharpness = 0;
    for (std::size_t k = 0; k < r_; ++k) {
      floats now, before;
      for (auto p = k; p < drift_.size(); p += r_) {
        now.push_back(drift_[p]);
        before.push_back(last_drift_[p]);
      }
      all_now += dot(now, now);
      all_before += dot(before, before);
      all_along += dot(now, before);
      auto const lengths = std::sqrt(dot(now, now) * dot(before, before));
      if (lengths == 0) continue;
      double const weight = std::sqrt(shares_[k]);
      cosines += weight * double{narrow(dot(now, before) / lengths)};
      sharpness += weight;
    }
    last_drift_ = std::exchange(drift_, floats(rows_ * r_));
    if (all_now * all_before == 0) return;
    auto cosine = all_along / std::sqrt(all_now * all_before);
    if (sharpness > 0) cosine = std::min(cosine, cosines / sharpness);
    auto const base = std::max(cosine + (is_thin() ? 1 : 1 - 0.45), 0.0);
    auto const grown = double{boost_} * std::min((base * base) * (base * base), most_growth);
    boost_ = bounded(std::min(grown, useful_boost()));
  }

  template <class Element>
  [[nodiscard]] floats project(std::size_t lane_count, Element const& x) const {
    floats result(rows_ * r_);
    for (std::size_t p = 0; p < result.size(); ++p) {
      for (std::size_t first = 0; first < n_; first += 1024) {
        floats lanes(lane_count);
        for (auto j = first; j < std::min(first + 1024, n_); ++j)
          add(lanes[j % lane_count], x(at(p / r_, j)), u_[p % r_][j]);
        result[p] += fold(lanes);
      }
    }
    return result;
  }
  [[nodiscard]] std::size_t at(std::size_t row, std::size_t j) const {
    return begin_ + (transposed_ ? j * rows_ + row : row * n_ + j);
  }
  void add(float& sum, float a, float b) const { sum = fused_ ? std::fma(a, b, sum) : a * b + sum; }
  static float narrow(double x) { return static_cast<float>(x); }
  static float first_code(std::size_t i) {
    auto const hash = detail::scrambled(detail::scrambled(static_cast<std::uint32_t>(i + 1)));
    return static_cast<float>((hash >> 24) | 1U) - 128;
  }
  template <class T>
  static T fold(std::vector<T> lanes) {
    for (auto half = lanes.size() / 2; half > 0; half /= 2) {
      for (std::size_t l = 0; l < half; ++l) lanes[l] += lanes[l + half];
    }
    return lanes[0];
  }
  static double dot(floats const& a, floats const& b) {
    std::vector<double> lanes(256);
    for (std::size_t j = 0; j < a.size(); ++j) lanes[j % 256] += double{a[j]} * double{b[j]};
    return fold(lanes);
  }
  static double normalize(floats& v) {
    auto const length = std::sqrt(dot(v, v));
    for (auto& x : v) x *= narrow(1 / length);
    return length;
  }
  static floats codes_of(floats v) {
    auto fourth = v;
    for (auto& x : fourth) x = (x * x) * (x * x);
    double const scale = narrow(127 * 127 / std::sqrt(std::sqrt(std::sqrt(dot(fourth, fourth)))));
    for (auto& x : v) {
      x = static_cast<float>((x < 0 ? -1 : 1) *
                             std::lround(std::sqrt(scale * double{std::abs(x)})));
    }
    return v;
  }

  std::size_t begin_, rows_, n_, r_;
  bool fused_, transposed_;
  std::size_t used_rows_ = 0;
  floats shares_, next_shares_;
  std::vector<double> kept_, bounds_;
  std::optional<std::pair<std::size_t, std::size_t>> witness_;
  std::vector<floats> u_, next_, sketch_;
  float boost_ = 1, peak_rate_ = 0;
  int updates_ = 0, strength_ = 0, refuted_ = 0;
  floats drift_ = floats(rows_ * r_), last_drift_ = drift_;
};

}  // namespace scape::testing
