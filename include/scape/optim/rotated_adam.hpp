// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adam in the eigenbasis of a weight matrix's gradients (basis rotation, arXiv 2602.03515; with
//! the default options SOAP, arXiv 2409.11321). Stale gradients harm Adam where the Hessian's
//! eigenvectors are far from the coordinate axes, so the rotation helps asynchronous pipelines.
//!
//! Host only. The caller's build must provide Eigen 3.4, so scape.hpp does not include this header.

#include <scape/config.hpp>  // first, to report an old language standard

#include <Eigen/Core>
#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <limits>
#include <ostream>
#include <span>
#include <string>
#include <utility>

#include <scape/detail/arithmetic/eigenbasis.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/migrations/fnv_records.hpp>
#include <scape/error.hpp>
#include <scape/optim/options.hpp>
#include <scape/optim/rotated_adam_options.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! Optimizes one row-major m x n weight matrix W. With orthogonal bases U (m x m) and V (n x n) and
//! the gradient G, step t computes
//!
//!     M  = b1 M + (1 - b1) G                        in the original basis
//!     v  = b2 v + (1 - b2) (U^T G V)^2              in the rotated basis, element by element
//!     W -= lr [ U (U^T M V / (1 - b1^t) / (sqrt(v / (1 - b2^t)) + eps)) V^T + wd W ]
//!
//! Every refresh_interval steps, U and V each take one step of orthogonal iteration (a product and
//! a Householder QR, in double) towards the eigenvectors that options.source selects. Their columns
//! are sorted by descending eigenvalue; v is permuted to match, but never rotated. The first bases
//! come from an eigendecomposition of the first gradient; see refresh_order.
//!
//! A dimension longer than dimension_limit is not rotated, and neither is a matrix with a single
//! row or column. If neither dimension is rotated, this is plain Adam from the first gradient on.
//!
//! The object owns its state. Only the first steps and the refreshes allocate.
class rotated_adam {
 public:
  //! Throws argument_error for an empty matrix or an invalid option.
  rotated_adam(std::int64_t rows, std::int64_t columns, rotated_adam_options const& options = {})
      : options_(options), rows_(rows), columns_(columns) {
    constexpr auto op = "rotated_adam";
    detail::expect_valid(op, options);
    detail::expect(rows >= 1 && columns >= 1, op, [&] {
      return "the matrix has " + std::to_string(rows) + " rows and " + std::to_string(columns) +
             " columns, at least one of each is needed";
    });
    bool const both = options.geometry == rotation_geometry::bilateral;
    auto const rotated = [&](std::int64_t length, bool wanted) {
      return wanted && rows > 1 && columns > 1 && length <= options.dimension_limit;
    };
    left_.rotated = rotated(rows, both || rows <= columns);
    right_.rotated = rotated(columns, both || columns < rows);
    m_.setZero(rows, columns);
    v_.setZero(rows, columns);
  }

  //! Takes one optimizer step. `weights` and `gradient` hold rows * columns elements. Returns false
  //! and changes nothing if the gradient has an Inf or a NaN, or if its squared norm exceeds
  //! FLT_MAX / 4. Throws argument_error for a wrong length or a non-finite `lr`.
  bool step(std::span<float> weights, std::span<float const> gradient, float lr) {
    return step(weights, gradient, gradient, lr);
  }

  //! Takes a step in which `gradient` feeds only the first moment, while `sample` feeds the second
  //! moment and the covariance estimates. Both are checked as in the other overload. Use this if
  //! `gradient` is compressed, because the compression error would hide the small eigenvalues: pass
  //! an uncompressed gradient of the same scale as `sample`. The second moment then no longer
  //! bounds the first, so the elements of the rotated update are clamped to [-1, 1].
  bool step(std::span<float> weights, std::span<float const> gradient,
            std::span<float const> sample, float lr) {
    constexpr auto op = "rotated_adam::step";
    detail::expect_equal(op, "the length of weights", std::ssize(weights), size());
    detail::expect_equal(op, "the length of gradient", std::ssize(gradient), size());
    detail::expect_equal(op, "the length of sample", std::ssize(sample), size());
    detail::expect(detail::is_finite(lr), op, "the learning rate is not finite");
    const_map const g(gradient.data(), rows_, columns_), s(sample.data(), rows_, columns_);
    if (!is_usable(g) || (s.data() != g.data() && !is_usable(s))) return false;
    bool const first = rotates() && !has_bases();
    bool const refresh_early = options_.refresh == refresh_order::before_update;
    if (first) make_basis(s);
    if (first && !refresh_early) return true;

    ++steps_;
    m_ = options_.beta1 * m_ + (1 - options_.beta1) * g;
    if (refresh_early && !first) track(s);
    rotate(s, rotated_);
    v_ = options_.beta2 * v_ + (1 - options_.beta2) * rotated_.cwiseAbs2();
    rotate(m_, rotated_);
    normalise();
    if (s.data() != g.data()) rotated_ = rotated_.cwiseMax(-1.0F).cwiseMin(1.0F);
    rotate_back(rotated_, change_);
    map w(weights.data(), rows_, columns_);
    w -= lr * (change_ + options_.weight_decay * w);
    if (!refresh_early) track(s);
    return true;
  }

  //! Writes the state and the options that determine its shape. Throws checkpoint_error if the
  //! stream fails. The format is little-endian, and consists of:
  //! - the characters "scaperot";
  //! - 64-bit words: the version, rows and columns, whether the left and the right side are
  //!   rotated, the source, steps and refreshes, and whether the bases exist;
  //! - row-major floats: M, v, and then each side's basis and covariance estimate;
  //! - the XXH64 hash of all preceding bytes.
  void save(std::ostream& out) const {
    detail::hashing_writer to("rotated_adam::save", out);
    to.write(magic);
    to.value(format_version);
    for (auto const& [name, value] : form()) to.value(value);
    to.write(std::array{static_cast<std::uint64_t>(steps_), static_cast<std::uint64_t>(refreshes_),
                        std::uint64_t{has_bases()}});
    for (auto const* part : parts(*this)) to.write(view(*part));
    to.hash();
  }
  //! Restores a state that save() wrote, in any format version. Its shape, rotated sides and source
  //! must match this object's; the other options keep their current values. On failure it throws
  //! checkpoint_error and leaves this object unchanged.
  void load(std::istream& in) {
    constexpr auto op = "rotated_adam::load";
    detail::hashing_reader from(op, in);
    if (from.value(std::array<char, 8>{}) != magic) from.fail("this is no saved rotated_adam");
    auto const version = from.value(std::uint64_t{});
    if (auto old = detail::migrations::rotated_adam_reader(op, in, magic, version))
      return read_state(*old);
    from.expect_same("the format version", version, format_version);
    read_state(from);
  }

  //! Computes `out` = U^T `in` V. Both have rows * columns elements, and may be the same buffer.
  void rotate(std::span<float const> in, std::span<float> out) {
    expect_lengths("rotated_adam::rotate", in, out);
    rotate(const_map(in.data(), rows_, columns_), rotated_);
    std::copy_n(rotated_.data(), size(), out.data());
  }
  //! `out` = U `in` V^T.
  void rotate_back(std::span<float const> in, std::span<float> out) {
    expect_lengths("rotated_adam::rotate_back", in, out);
    rotate_back(const_map(in.data(), rows_, columns_), change_);
    std::copy_n(change_.data(), size(), out.data());
  }

  [[nodiscard]] std::int64_t rows() const noexcept { return rows_; }
  [[nodiscard]] std::int64_t columns() const noexcept { return columns_; }
  [[nodiscard]] std::int64_t size() const noexcept { return rows_ * columns_; }
  [[nodiscard]] bool rotates() const noexcept { return left_.rotated || right_.rotated; }
  //! The number of weight updates so far, including those with a learning rate of 0.
  [[nodiscard]] std::int64_t steps() const noexcept { return steps_; }
  //! The number of basis refreshes so far, not counting the initial eigendecomposition.
  [[nodiscard]] std::int64_t refreshes() const noexcept { return refreshes_; }

  [[nodiscard]] std::span<float const> first_moment() const noexcept { return view(m_); }
  //! Adam's second moment, which is kept in the rotated basis.
  [[nodiscard]] std::span<float const> second_moment() const noexcept { return view(v_); }
  //! The bases U and V, with one basis vector per column. A basis is empty if its side is not
  //! rotated, or if no gradient has been seen yet.
  [[nodiscard]] std::span<float const> left() const noexcept { return view(left_.basis); }
  [[nodiscard]] std::span<float const> right() const noexcept { return view(right_.basis); }

 private:
  using matrix = detail::rotation_matrix;
  using map = Eigen::Map<matrix>;
  using const_map = Eigen::Map<matrix const>;

  struct side {
    bool rotated = false;
    matrix basis;       // empty until the first gradient
    matrix covariance;  // running mean of G G^T or G^T G; only with rotation_source::second_moment
  };

  static constexpr std::array<char, 8> magic = {'s', 'c', 'a', 'p', 'e', 'r', 'o', 't'};
  static constexpr std::uint64_t format_version = 2;

  [[nodiscard]] std::array<std::pair<char const*, std::uint64_t>, 5> form() const noexcept {
    return {{{"the number of rows", static_cast<std::uint64_t>(rows_)},
             {"the number of columns", static_cast<std::uint64_t>(columns_)},
             {"whether the left side is rotated", left_.rotated ? 1 : 0},
             {"whether the right side is rotated", right_.rotated ? 1 : 0},
             {"the source", static_cast<std::uint64_t>(options_.source)}}};
  }
  template <class Reader>
  void read_state(Reader& from) {
    for (auto const& [name, value] : form()) {
      from.expect_same(name, from.value(std::uint64_t{}), value);
    }
    auto const [steps, refreshes, bases] = from.value(std::array<std::uint64_t, 3>{});
    bool const turned = bases == 1;
    bool const possible = turned ? rotates() : bases == 0 && (steps == 0 || !rotates());
    if (std::max(steps, refreshes) >> 62 != 0 || !possible) {
      from.fail("the numbers of steps and bases are wrong; the file is damaged");
    }
    rotated_adam loaded(rows_, columns_, options_);
    loaded.steps_ = static_cast<std::int64_t>(steps);
    loaded.refreshes_ = static_cast<std::int64_t>(refreshes);
    auto const make_room = [&](side& s, Eigen::Index length) {
      if (!s.rotated || !turned) return;
      s.basis.resize(length, length);
      if (options_.source == rotation_source::second_moment) s.covariance.resize(length, length);
    };
    make_room(loaded.left_, rows_);
    make_room(loaded.right_, columns_);
    for (auto* part : parts(loaded)) {
      from.read(std::as_writable_bytes(std::span(part->data(), view(*part).size())));
    }
    from.hash();
    *this = std::move(loaded);
  }
  [[nodiscard]] bool has_bases() const noexcept {
    return left_.basis.size() + right_.basis.size() > 0;
  }
  //! Returns the matrices that a checkpoint stores, in file order. Self may be const.
  template <class Self>
  static auto parts(Self& self) -> std::array<decltype(&self.m_), 6> {
    return {&self.m_,           &self.v_,
            &self.left_.basis,  &self.left_.covariance,
            &self.right_.basis, &self.right_.covariance};
  }

  static bool is_usable(const_map const& g) {
    auto const square = g.squaredNorm();
    return detail::is_finite(square) && square <= std::numeric_limits<float>::max() / 4;
  }
  static std::span<float const> view(matrix const& a) noexcept {
    return {a.data(), static_cast<std::size_t>(a.size())};
  }
  void expect_lengths(detail::caller op, std::span<float const> in, std::span<float> out) const {
    detail::expect_equal(op, "the length of in", std::ssize(in), size());
    detail::expect_equal(op, "the length of out", std::ssize(out), size());
  }

  template <class In>
  void rotate(In const& in, matrix& out) {
    if (left_.basis.size() > 0) {
      out.noalias() = left_.basis.transpose() * in;
    } else {
      out = in;
    }
    if (right_.basis.size() == 0) return;
    product_.noalias() = out * right_.basis;
    out.swap(product_);
  }
  template <class In>
  void rotate_back(In const& in, matrix& out) {
    if (left_.basis.size() > 0) {
      out.noalias() = left_.basis * in;
    } else {
      out = in;
    }
    if (right_.basis.size() == 0) return;
    product_.noalias() = out * right_.basis.transpose();
    out.swap(product_);
  }

  //! Divides the rotated first moment by the root of the second one.
  void normalise() {
    auto const first = options_.bias_correction ? correction(options_.beta1) : 1.0F;
    auto const second = options_.bias_correction ? correction(options_.beta2) : 1.0F;
    auto const m = rotated_.array() * first;
    auto const v = v_.array() * second;
    if (options_.epsilon_at == epsilon_place::outside_root) {
      rotated_.array() = m / (v.sqrt() + options_.epsilon);
    } else {
      rotated_.array() = m / (v + options_.epsilon).sqrt();
    }
  }
  [[nodiscard]] float correction(float beta) const noexcept {
    return static_cast<float>(1 / detail::one_minus_power(beta, steps_));
  }

  //! Adds the gradient to the covariance estimates, and refreshes the bases if that is due.
  void track(const_map const& g) {
    learn(g);
    bool const due = options_.refresh_interval > 0 && steps_ % options_.refresh_interval == 0;
    if (due && rotates()) refresh();
  }

  //! Updates the running means of G G^T and G^T G with the gradient `g`.
  void learn(const_map const& g) {
    if (options_.source == rotation_source::first_moment) return;
    auto const weight = 1 - options_.beta2;
    auto const add = [&](side& s, auto const& a) {
      if (!s.rotated) return;
      s.covariance *= options_.beta2;
      s.covariance.noalias() += weight * a * a.transpose();
    };
    add(left_, g);
    add(right_, g.transpose());
  }

  void make_basis(const_map const& g) {
    Eigen::MatrixXd const wide = g.cast<double>();
    auto const make = [&](side& s, auto const& a) {
      if (!s.rotated) return;
      s.basis = detail::eigenbasis(a * a.transpose());
      if (options_.source == rotation_source::second_moment) {
        s.covariance.setZero(a.rows(), a.rows());
      }
    };
    make(left_, wide);
    make(right_, wide.transpose());
    learn(g);
  }

  void refresh() {
    auto const iterate = [&](side& s, auto const& m) {
      return options_.source == rotation_source::first_moment
                 ? detail::iterate_eigenbasis(m * m.transpose(), s.basis)
                 : detail::iterate_eigenbasis(s.covariance.cast<double>(), s.basis);
    };
    Eigen::MatrixXd const m = m_.cast<double>();
    if (left_.rotated) v_ = v_(iterate(left_, m), Eigen::indexing::all).eval();
    if (right_.rotated) v_ = v_(Eigen::indexing::all, iterate(right_, m.transpose())).eval();
    ++refreshes_;
  }

  rotated_adam_options options_;
  std::int64_t rows_, columns_;
  std::int64_t steps_ = 0, refreshes_ = 0;
  side left_, right_;
  matrix m_, v_;
  matrix rotated_, product_, change_;  // scratch
};

}  // namespace scape
