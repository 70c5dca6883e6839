// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Binary streams with a running checksum. Every failure is a checkpoint_error.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <ostream>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/error.hpp>

namespace scape::detail {

[[noreturn]] inline void fail_checkpoint(caller who, std::string const& what) {
  throw checkpoint_error(std::string(who.operation), what, who.rank, who.size);
}

//! Throws checkpoint_error unless the number `got`, read from a file, equals `want`.
template <class Number>
void expect_in_file(caller who, std::string_view what, Number got, Number want) {
  if (got == want) return;
  fail_checkpoint(who, std::string(what) + " in the file is " + std::to_string(got) +
                           ", expected " + std::to_string(want));
}

//! The maximum length of a string in a file, so that a corrupt length cannot cause a huge
//! allocation.
inline constexpr std::size_t longest_text = 1 << 16;

using magic_bytes = std::array<char, 8>;

//! Writes binary values to a stream. hash() appends a checksum of everything written so far.
class hashing_writer {
 public:
  hashing_writer(caller who, std::ostream& out) : who_(who), out_(&out) {}

  template <class Range>
  void write(Range const& values) {
    auto const bytes = std::as_bytes(std::span(values));
    hash_.add(bytes);
    out_->write(reinterpret_cast<char const*>(bytes.data()),
                static_cast<std::streamsize>(bytes.size()));
  }
  template <class T>
  void value(T const& x) {
    write(std::span(&x, 1));
  }
  void text(std::string_view x) {
    if (x.size() > longest_text) {
      fail_checkpoint(who_, "a name has " + std::to_string(x.size()) + " bytes, at most " +
                                std::to_string(longest_text) + " can be saved");
    }
    value(std::uint64_t{x.size()});
    write(x);
  }
  void hash() {
    value(hash_.value());
    if (!out_->flush()) fail_checkpoint(who_, "writing failed; is the disk full?");
  }

 private:
  caller who_;
  std::ostream* out_;
  xxh64 hash_;
};

//! Reads binary values from a stream. hash() reads a stored checksum and verifies it against
//! everything read so far.
template <class Hash>
class basic_hashing_reader {
 public:
  //! `hash` covers what has already been read from `in`.
  basic_hashing_reader(caller who, std::istream& in, Hash const& hash = Hash())
      : who_(who), in_(&in), hash_(hash) {}

  void read(std::span<std::byte> bytes) {
    in_->read(reinterpret_cast<char*>(bytes.data()), static_cast<std::streamsize>(bytes.size()));
    if (in_->gcount() != static_cast<std::streamsize>(bytes.size())) {
      fail("the data ends early; the file was cut short");
    }
    hash_.add(bytes);
  }
  template <class T>
  T value(T into) {
    read(std::as_writable_bytes(std::span(&into, 1)));
    return into;
  }
  std::int64_t number() { return value(std::int64_t{}); }
  std::string text() {
    auto const length = value(std::uint64_t{});
    if (length > longest_text) fail("a text is too long; the file is damaged");
    std::string result(static_cast<std::size_t>(length), '\0');
    read(std::as_writable_bytes(std::span(result)));
    return result;
  }
  void skip(std::uint64_t bytes) {
    std::vector<std::byte> buffer(
        static_cast<std::size_t>(std::min<std::uint64_t>(bytes, 1 << 16)));
    for (; bytes > 0; bytes -= buffer.size()) {
      buffer.resize(static_cast<std::size_t>(std::min<std::uint64_t>(bytes, buffer.size())));
      read(buffer);
    }
  }
  void hash() {
    auto const sum = hash_.value();
    if (value(std::uint64_t{}) != sum) fail("the checksum does not match; the file is damaged");
  }

  void expect_magic(magic_bytes const& magic, std::string_view what) {
    if (value(magic_bytes{}) != magic) fail("this is not " + std::string(what));
  }
  template <class Number>
  void expect_same(std::string_view what, Number got, Number want) const {
    expect_in_file(who_, what, got, want);
  }
  [[noreturn]] void fail(std::string const& what) const { fail_checkpoint(who_, what); }

 private:
  caller who_;
  std::istream* in_;
  Hash hash_;
};
using hashing_reader = basic_hashing_reader<xxh64>;

}  // namespace scape::detail
