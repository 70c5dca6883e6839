// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Streams over a saved state's bytes in memory.

#include <cstddef>
#include <istream>
#include <streambuf>
#include <string>
#include <string_view>

namespace scape::pytorch {

class memory_stream : std::streambuf, public std::istream {
 public:
  explicit memory_stream(std::string_view bytes) : std::istream(this) {
    // The cast is safe, because an istream only reads.
    auto* const begin = const_cast<char*>(bytes.data());
    setg(begin, begin, begin + bytes.size());
  }
};

//! Appends to a string what std::ostream::write() is given.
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

}  // namespace scape::pytorch
