// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a call throws, as text.

#include <doctest/doctest.h>

#include <exception>
#include <initializer_list>
#include <string>
#include <string_view>

#include <scape/error.hpp>

#include "function_ref.hpp"

namespace scape::testing {

//! The message of the Error that f() throws; "" if it throws nothing. Anything else fails the test.
template <class Error>
std::string message_of_call(function_ref<> f) {
  try {
    f();
  } catch (Error const& e) {
    return e.what();
  } catch (std::exception const& e) {
    FAIL_CHECK("another exception: ", std::string(e.what()));
  }
  return {};
}
template <class Error, class F>
std::string message_of(F&& f) {
  return message_of_call<Error>(function_ref<>([&] { f(); }));
}

//! True if f() throws an Error whose message contains all of `parts`.
template <class Error>
bool call_raises(function_ref<> f, std::initializer_list<std::string_view> parts) {
  auto const message = message_of_call<Error>(f);
  for (auto const part : parts) {
    if (message.find(part) == std::string::npos) return false;
  }
  return !message.empty();
}
template <class Error, class F>
bool raises(F&& f, std::initializer_list<std::string_view> parts) {
  return call_raises<Error>(function_ref<>([&] { f(); }), parts);
}

//! True if f() throws a peer_error that names rank `peer` and whose message contains all of
//! `parts`.
template <class F>
bool names_peer(int peer, F&& f, std::initializer_list<std::string_view> parts) {
  bool named = false;
  auto const call = [&] {
    try {
      f();
    } catch (peer_error const& e) {
      named = e.peer() == peer;
      throw;
    }
  };
  return raises<peer_error>(call, parts) && named;
}

//! The same for argument_error, the most frequent one.
template <class F>
bool rejects(F&& f, std::initializer_list<std::string_view> parts) {
  return raises<argument_error>(f, parts);
}

}  // namespace scape::testing
