// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Concatenates the pieces of an error message. A chain of std::string's operator+ would take far
//! longer to compile.

#include <concepts>
#include <cstdint>
#include <initializer_list>
#include <string>
#include <string_view>

#include <scape/config.hpp>

namespace scape::detail {

//! One argument of concat(): an integer, or a non-owning reference to a string.
class text_piece {
 public:
  text_piece(char const* text) noexcept : text_(text), kind_(kind::c_string) {}
  text_piece(std::string_view text) noexcept : text_(text.data()), bits_(text.size()) {}
  text_piece(std::string const& text) noexcept : text_(text.data()), bits_(text.size()) {}
  template <std::integral T>
  text_piece(T number) noexcept
      : bits_(static_cast<std::uint64_t>(number)),
        kind_(std::signed_integral<T> ? kind::signed_number : kind::unsigned_number) {}
  text_piece(char) = delete;

  void append_to(std::string& out) const {
    if (kind_ == kind::text) {
      out.append(text_, bits_);
    } else if (kind_ == kind::c_string) {
      out += text_;
    } else {
      bool const negative = kind_ == kind::signed_number && static_cast<std::int64_t>(bits_) < 0;
      if (negative) out += '-';
      out += std::to_string(negative ? 0 - bits_ : bits_);
    }
  }

 private:
  enum class kind : std::uint8_t { text, c_string, signed_number, unsigned_number };

  char const* text_ = nullptr;
  std::uint64_t bits_ = 0;  // the number, or the text's length
  kind kind_ = kind::text;
};

[[nodiscard]] SCAPE_NOINLINE inline std::string concat(std::initializer_list<text_piece> pieces) {
  std::string result;
  for (auto const& piece : pieces) piece.append_to(result);
  return result;
}

}  // namespace scape::detail
