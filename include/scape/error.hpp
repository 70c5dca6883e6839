// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Typed exceptions. Every message names the operation, the rank where one is known, and what
//! disagrees.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>

#include <scape/detail/base/concat.hpp>

namespace scape {

//! Base of everything scape throws. `rank()` and `size()` are -1 outside a communicator.
class error : public std::runtime_error {
 public:
  SCAPE_NOINLINE error(std::string operation, std::string const& what, int rank = -1, int size = -1)
      : std::runtime_error(compose(operation, what, rank, size)),
        operation_(std::move(operation)),
        rank_(rank),
        size_(size) {}

  [[nodiscard]] std::string const& operation() const noexcept { return operation_; }
  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }

 private:
  SCAPE_COLD static std::string compose(std::string_view operation, std::string_view what, int rank,
                                        int size) {
    std::string text = "scape::";
    text += operation;
    if (rank >= 0) text += detail::concat({" [rank ", rank, " of ", size, "]"});
    text += ": ";
    return text + without_prefixes(what, rank);
  }
  //! Removes "scape::operation [rank r of n]: " from the errors that `what` quotes. Another rank's
  //! number stays, unless the text before the quote has named that rank.
  SCAPE_COLD static std::string without_prefixes(std::string_view what, int own_rank) {
    constexpr auto none = std::string_view::npos;
    std::string text;
    for (auto begin = what.find("scape::"); begin != none; begin = what.find("scape::")) {
      text += what.substr(0, begin);
      what.remove_prefix(begin);
      auto const name = what.substr(0, what.find_first_not_of("abcdefghijklmnopqrstuvwxyz_:"));
      what.remove_prefix(name.size());
      if (name.ends_with(':') && what.starts_with(' ')) {
        what.remove_prefix(1);
      } else if (auto const end = what.find("]: "); what.starts_with(" [rank ") && end != none) {
        std::string const rank(what.substr(2, what.find(" of ") - 2));
        if (rank != detail::concat({"rank ", own_rank}) && text.find(rank + ' ') == none)
          text += rank + ": ";
        what.remove_prefix(end + 3);
      } else {
        text += name;
      }
    }
    return text += what;
  }

  std::string operation_;
  int rank_;
  int size_;
};

//! A caller's argument is wrong. Thrown before anything has been changed or enqueued.
class argument_error : public error {
 public:
  using error::error;
};

//! A peer failed, left, never came, or disagrees. `peer()` is its rank, -1 where the backend cannot
//! tell.
class peer_error : public error {
 public:
  peer_error(std::string operation, std::string const& what, int peer, int rank, int size)
      : error(std::move(operation), what, rank, size), peer_(peer) {}
  [[nodiscard]] int peer() const noexcept { return peer_; }

 private:
  int peer_;
};

//! A saved state cannot be written, read or used. Nothing was loaded.
class checkpoint_error : public error {
 public:
  using error::error;
};

//! The system refused the threads or the memory for a request that is within scape's limits.
class resource_error : public error {
 public:
  using error::error;
};

namespace detail {

//! Whose argument is checked: the operation and, where there is one, the rank that called it.
struct caller {
  std::string_view operation;
  int rank = -1;
  int size = -1;
  constexpr caller(char const* op) noexcept : operation(op) {}
  constexpr caller(std::string_view op) noexcept : operation(op) {}
  constexpr caller(std::string_view op, int rank_of_size, int of) noexcept
      : operation(op), rank(rank_of_size), size(of) {}

  [[noreturn]] SCAPE_COLD void fail(std::string const& what) const {
    throw argument_error(std::string(operation), what, rank, size);
  }
};

//! Keeps the making of a message out of the function that checks.
template <class Text>
[[noreturn]] SCAPE_COLD void fail_with(caller const& who, Text const& what) {
  if constexpr (std::invocable<Text>) {
    who.fail(what());
  } else {
    who.fail(std::string(what));
  }
}

//! Throws argument_error with `what` unless `ok`.
inline void expect(bool ok, caller who, std::string_view what) {
  if (!ok) fail_with(who, what);
}

//! Throws argument_error with what() unless `ok`: checks of a step compose no text in vain.
template <std::invocable Text>
void expect(bool ok, caller who, Text const& what) {
  if (!ok) fail_with(who, what);
}

//! Throws argument_error "<name> is <got>, expected <want>; <advice>" unless got == want.
SCAPE_NOINLINE inline void expect_equal(caller who, std::string_view name, std::int64_t got,
                                        std::int64_t want, std::string_view advice = {}) {
  auto const what = [=] {
    return concat({name, " is ", got, ", expected ", want, advice.empty() ? "" : "; ", advice});
  };
  expect(got == want, who, what);
}

//! Throws argument_error with both numbers when the scratch memory is too short.
SCAPE_NOINLINE inline void expect_scratch(caller who, std::size_t got, std::size_t want) {
  auto const what = [=] {
    return concat({"the scratch memory has ", got, " bytes, ", want,
                   " are needed; see the *_bytes() function"});
  };
  expect(got >= want, who, what);
}

}  // namespace detail

//! A library underneath refused or failed. `code()` is its error code.
template <class Code>
class library_error : public error {
 public:
  library_error(detail::caller who, Code code, std::string const& what)
      : error(std::string(who.operation), what, who.rank, who.size), code_(code) {}
  [[nodiscard]] Code code() const noexcept { return code_; }

 private:
  Code code_;
};

}  // namespace scape
