// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A saved state as bytes in memory, and its parts, which Python rearranges by tensor.

#include <cstddef>
#include <cstdint>
#include <istream>
#include <map>
#include <ostream>
#include <span>
#include <streambuf>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/float16.hpp>

namespace scape::pytorch {

class memory_stream : std::streambuf, public std::istream {
 public:
  explicit memory_stream(std::string_view bytes) : std::istream(this) {
    auto* const begin = const_cast<char*>(bytes.data());  // an istream only reads
    setg(begin, begin, begin + bytes.size());
  }
  [[nodiscard]] std::size_t consumed() const { return static_cast<std::size_t>(gptr() - eback()); }
};

//! For std::ostream::write().
class appending_buffer : public std::streambuf {
 public:
  explicit appending_buffer(std::string& target) : target_(&target) {}

 private:
  std::streamsize xsputn(char const* bytes, std::streamsize count) override {
    target_->append(bytes, static_cast<std::size_t>(count));
    return count;
  }
  std::string* target_;
};

struct parsed_state {
  detail::stored_header header;
  std::map<std::string, std::pair<std::size_t, std::uint64_t>> sections;  //!< offset and size
};

//! Throws checkpoint_error unless the hashes are right. Validates nothing else.
inline parsed_state parse_state(std::string_view state) {
  memory_stream in(state);
  detail::hashing_reader from("parse_state", in);
  from.expect_magic(detail::checkpoint_magic, "a saved optimizer state");
  auto const version = from.value(std::uint32_t{});
  if (version != detail::bucket_checkpoint_version)
    from.expect_same("the format version", version, detail::checkpoint_version);
  parsed_state result{detail::read_header(from, version), {}};
  for (auto left = from.number(); left > 0; --left) {
    auto const name = from.text();
    auto const size = from.value(std::uint64_t{});
    result.sections[name] = {in.consumed(), size};
    from.skip(size);
  }
  from.hash();
  return result;
}

//! The inverse of parse_state().
inline std::string compose_state(detail::stored_header const& header,
                                 std::map<std::string, std::string_view> const& contents) {
  detail::expect(header.ranks > 0 && !header.boundaries.empty() &&
                     header.names.size() == header.lengths.size(),
                 "compose_state", "the header is incomplete");
  std::vector<detail::checkpoint_section> sections;
  std::size_t bytes = 1024 + header.boundaries.size() * sizeof(std::int64_t);
  for (auto const& name : header.names) bytes += name.size() + 2 * sizeof(std::int64_t);
  for (auto const& [name, content] : contents) {
    std::span const values(const_cast<char*>(content.data()), content.size());  // only read
    auto& section = sections.emplace_back(name, detail::spread::sharded, values);
    if (name == "residual") {
      section.kind = detail::spread::summed;
      bool const halves = std::ssize(content) == 2 * header.boundaries.back() && !content.empty();
      section.element = halves ? sizeof(bfloat16) : sizeof(float);
    }
    bytes += content.size();
  }
  std::string state;
  state.reserve(bytes);
  appending_buffer buffer(state);
  std::ostream out(&buffer);
  detail::save_checkpoint("compose_state", out, header, sections);
  return state;
}

}  // namespace scape::pytorch
