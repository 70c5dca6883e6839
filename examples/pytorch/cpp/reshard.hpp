// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What module.cpp needs of reshard.cpp.

#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>

#include <cstddef>
#include <cstdint>
#include <istream>
#include <streambuf>

namespace scape::pytorch {

using host_bytes = nanobind::ndarray<std::uint8_t const, nanobind::ndim<1>, nanobind::c_contig,
                                     nanobind::device::cpu>;

//! Reads the arrays of bytes that a Python iterable yields, and holds one at a time. What that
//! raises reaches the reader. Making and destroying it needs the GIL; reading does not.
class piece_stream : std::streambuf, public std::istream {
 public:
  explicit piece_stream(nanobind::iterable const& pieces)
      : std::istream(this), pieces_(nanobind::iter(pieces)) {
    exceptions(badbit);
  }
  [[nodiscard]] std::size_t consumed() const {
    return taken_ - static_cast<std::size_t>(egptr() - gptr());
  }

 private:
  std::streambuf::int_type underflow() override {
    nanobind::gil_scoped_acquire const acquire;
    do {
      setg(nullptr, nullptr, nullptr);
      piece_ = {};
      auto const next = nanobind::steal(PyIter_Next(pieces_.ptr()));
      if (PyErr_Occurred() != nullptr) throw nanobind::python_error();
      if (!next.is_valid()) return std::streambuf::traits_type::eof();
      piece_ = nanobind::cast<host_bytes>(next);
    } while (piece_.size() == 0);
    // An istream only reads.
    auto* const begin = const_cast<char*>(reinterpret_cast<char const*>(piece_.data()));
    setg(begin, begin, begin + piece_.size());
    taken_ += piece_.size();
    return std::streambuf::traits_type::to_int_type(*begin);
  }

  nanobind::iterator pieces_;
  host_bytes piece_;
  std::size_t taken_ = 0;
};

void bind_resharding(nanobind::module_& m);

}  // namespace scape::pytorch
