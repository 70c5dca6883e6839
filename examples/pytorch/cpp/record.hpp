// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads a record, which is one rank's saved optimizer state. Python supplies the requested byte
//! ranges, from memory or from a file.

#include <nanobind/ndarray.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <istream>
#include <span>
#include <stdexcept>
#include <streambuf>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

using host_bytes = nanobind::ndarray<std::uint8_t const, nanobind::ndim<1>, nanobind::c_contig,
                                     nanobind::device::cpu>;

[[nodiscard]] inline std::span<std::byte const> span_of(host_bytes const& bytes) {
  return std::as_bytes(std::span(bytes.data(), bytes.size()));
}

//! Wraps `bytes` as the section `name` of a record with the given header, and infers the section's
//! kind and element size. The result must not be written to.
[[nodiscard]] inline detail::checkpoint_section section_of(detail::stored_header const& header,
                                                           std::string const& name,
                                                           std::span<std::byte const> bytes) {
  auto const where = detail::geometry_of_shards(static_cast<int>(header.ranks), header.boundaries);
  bool const is_summed = name == detail::residual_section && !header.flags.mean_residual;
  auto const length =
      is_summed ? where.size() : detail::length_of(where.owned(static_cast<int>(header.rank)));
  detail::checkpoint_section section(name,
                                     is_summed ? detail::spread::summed : detail::spread::sharded,
                                     std::span(const_cast<std::byte*>(bytes.data()), bytes.size()));
  section.element = length > 0 ? bytes.size() / static_cast<std::size_t>(length) : sizeof(float);
  if (name == detail::masks_section) {
    section.kind = detail::spread::masks;
    section.element = sizeof(mask_word);
  } else if (name == detail::damping_section) {
    section.kind = detail::spread::bases;
    section.element = sizeof(float);
  }
  return section;
}

//! One rank's saved optimizer state. If it is corrupt, the member functions throw
//! std::invalid_argument with a message that names `key`, its entry in the state dict.
class record {
 public:
  using range_reader = std::function<host_bytes(std::size_t begin, std::size_t end)>;
  struct section {
    std::string name;
    //! The section's position and length in the record, in bytes.
    std::size_t offset = 0, size = 0;
  };

  //! Reads the header and locates the sections, in reads of at most `block` bytes. Set
  //! `is_verified` if `reader` already verifies the data, so that the record's checksum is skipped.
  record(range_reader reader, std::size_t size, std::size_t block, bool is_verified,
         std::string key)
      : reader_(std::move(reader)),
        size_(size),
        block_(block),
        is_verified_(is_verified),
        key_(std::move(key)) {
    cursor in(*this, 0);
    in.from.expect_magic(detail::checkpoint_magic, "a saved optimizer state");
    header_ = detail::read_header(in.from, in.from.value(std::uint32_t{}));
    check_header();
    find_sections(in.position());
    if (!is_verified_ && !sections_.empty()) hash_up_to(sections_[0].offset);
  }

  [[nodiscard]] detail::stored_header const& header() const noexcept { return header_; }
  [[nodiscard]] std::vector<section> const& sections() const noexcept { return sections_; }
  [[nodiscard]] detail::geometry geometry() const {
    return detail::geometry_of_shards(static_cast<int>(header_.ranks), header_.boundaries);
  }
  [[nodiscard]] std::size_t shard_length() const {
    auto const owned = geometry().owned(static_cast<int>(header_.rank));
    return static_cast<std::size_t>(detail::length_of(owned));
  }

  //! Returns the bytes [begin, end). Sequential reads also advance the checksum, so that verify()
  //! need not read those bytes again.
  host_bytes read(std::size_t begin, std::size_t end) {
    auto bytes = reader_(begin, end);
    if (bytes.size() != end - begin) fail(cut_short);
    auto const last = std::min(end, checksum_offset_);
    if (!is_verified_ && begin <= hashed_ && hashed_ < last) {
      hash_.add(span_of(bytes).subspan(hashed_ - begin, last - hashed_));
      hashed_ = last;
    }
    return bytes;
  }
  //! Throws unless the record's checksum matches. Reads the bytes that read() has not hashed yet.
  void verify() {
    if (is_verified_) return;
    hash_up_to(checksum_offset_);
    if (cursor(*this, checksum_offset_).from.value(std::uint64_t{}) != hash_.value())
      fail("its checksum does not match");
    is_verified_ = true;
  }
  //! Reads the whole record, without a copy if it is in memory. This object must outlive the view.
  [[nodiscard]] detail::state_view view() {
    whole_ = reader_(0, size_);
    if (whole_.size() != size_) fail(cut_short);
    detail::state_view state{{}, header_, {}};
    for (auto const& [name, offset, size] : sections_)
      state.sections.push_back(section_of(header_, name, span_of(whole_).subspan(offset, size)));
    return state;
  }

 private:
  static constexpr auto cut_short = "it was cut short, or a size is wrong";
  static constexpr std::size_t verify_bytes = std::size_t{4} << 20;

  //! A stream that reads the record from a given offset. It propagates the Python reader's
  //! exceptions.
  class cursor : std::streambuf {
   public:
    cursor(record& of, std::size_t offset) : of_(&of), next_(offset) {
      stream.exceptions(std::ios::badbit);
    }
    [[nodiscard]] std::size_t position() const {
      return next_ - static_cast<std::size_t>(egptr() - gptr());
    }

    std::istream stream{this};
    detail::hashing_reader from{"load_state_dict", stream};

   private:
    int_type underflow() override {
      if (next_ >= of_->size_) of_->fail(cut_short);
      auto const end = std::min((next_ / of_->block_ + 1) * of_->block_, of_->size_);
      piece_ = of_->read(std::exchange(next_, end), end);
      // The cast is safe, because an istream only reads.
      auto* const begin = const_cast<char*>(reinterpret_cast<char const*>(piece_.data()));
      setg(begin, begin, begin + piece_.size());
      return traits_type::to_int_type(*begin);
    }

    record* of_;
    std::size_t next_;
    host_bytes piece_;
  };

  [[noreturn]] void fail(char const* reason) const {
    throw std::invalid_argument("the state is corrupt in the entry '" + key_ + "': " + reason);
  }
  void check_header() const {
    auto left = header_.boundaries.back();
    for (auto const length : header_.lengths)
      left = length < 0 || length > left ? -1 : left - length;
    bool const has_shard = header_.rank >= 0 && header_.rank < header_.ranks;
    if (left != 0 || !has_shard || !geometry().is_consistent())
      fail("its shards do not cover its tensors");
  }
  void find_sections(std::size_t offset) {
    auto left = cursor(*this, offset).from.number();
    for (offset += sizeof(left); left > 0; --left) {
      cursor in(*this, offset);
      try {
        sections_.push_back({in.from.text()});
      } catch (checkpoint_error const&) {
        fail(cut_short);
      }
      auto& found = sections_.back();
      found.size = in.from.value(std::uint64_t{});
      found.offset = in.position();
      if (found.size > size_ - found.offset) fail(cut_short);
      offset = found.offset + found.size;
    }
    if (size_ - offset < sizeof(std::uint64_t)) fail(cut_short);
    checksum_offset_ = offset;
  }
  void hash_up_to(std::size_t end) {
    while (hashed_ < end) read(hashed_, std::min(hashed_ + verify_bytes, end));
  }

  range_reader reader_;
  std::size_t size_, block_;
  bool is_verified_;
  std::string key_;
  detail::stored_header header_;
  std::vector<section> sections_;
  std::size_t checksum_offset_ = 0, hashed_ = 0;
  detail::xxh64 hash_;
  host_bytes whole_;  // keeps the bytes alive that view() points to
};

}  // namespace scape::pytorch
