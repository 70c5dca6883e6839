// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The eigenbases of rotated_adam, computed in double. Needs Eigen 3.4.

#include <Eigen/Core>
#include <Eigen/Eigenvalues>
#include <Eigen/QR>
#include <algorithm>
#include <cstddef>
#include <numeric>
#include <vector>

namespace scape::detail {

using rotation_matrix = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;

//! The eigenvectors of the symmetric `s`, by descending eigenvalue; the largest component of each
//! is positive.
inline rotation_matrix eigenbasis(Eigen::MatrixXd const& s) {
  Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> const solver(s);
  Eigen::MatrixXd vectors = solver.eigenvectors().rowwise().reverse();
  for (auto column : vectors.colwise()) {
    Eigen::Index largest = 0;
    column.cwiseAbs().maxCoeff(&largest);
    if (column(largest) < 0) column = -column;
  }
  return vectors.cast<float>();
}

//! One step of orthogonal iteration towards the eigenvectors of the positive semidefinite `s`. The
//! columns are first put in descending order of their Rayleigh quotients; returns that order.
//! Each new column lies within a right angle of s times the old one.
//!
//! The function adds 1e-12 times the trace to all eigenvalues, which changes no eigenvector.
//! Without this shift, s would map the columns in its null space to rounding noise, and every call
//! would give different ones. The shift is too small to cover the errors of an s that was summed in
//! float. If s is 0, the basis is unchanged.
inline std::vector<Eigen::Index> iterate_eigenbasis(Eigen::MatrixXd const& s,
                                                    rotation_matrix& basis) {
  std::vector<Eigen::Index> order(static_cast<std::size_t>(basis.cols()));
  std::iota(order.begin(), order.end(), 0);
  if (s.trace() == 0) return order;
  Eigen::MatrixXd const old = basis.cast<double>();
  Eigen::MatrixXd const image = s * old + 1e-12 * s.trace() * old;
  Eigen::VectorXd const quotients = old.cwiseProduct(image).colwise().sum();
  std::ranges::stable_sort(
      order, [&](Eigen::Index a, Eigen::Index b) { return quotients(a) > quotients(b); });

  Eigen::HouseholderQR<Eigen::MatrixXd> const qr(image(Eigen::indexing::all, order));
  Eigen::MatrixXd vectors = qr.householderQ();
  for (Eigen::Index i = 0; i < vectors.cols(); ++i) {
    if (qr.matrixQR()(i, i) < 0) vectors.col(i) *= -1;
  }
  basis = vectors.cast<float>();
  return order;
}

}  // namespace scape::detail
