// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns exceptions into the C interface's status codes and messages.

#include <scape/scape.h>

#include <array>
#include <cstdio>
#include <exception>
#include <string>
#include <string_view>

#include <scape/config.hpp>
#include <scape/error.hpp>

namespace scape::detail::c {

//! The buffer has a fixed size, so that it can also report a failed allocation.
inline thread_local std::array<char, 2048> last_error;

//! Stores the message and returns the status. It must not be inlined: see SCAPE_NOINLINE.
SCAPE_NOINLINE inline scape_status failed(scape_status status, char const* message) noexcept {
  std::snprintf(last_error.data(), last_error.size(), "%s", message);
  return status;
}

//! Calls f(). If that throws, stores the message in last_error.
template <class F>
scape_status status_of(F const& f) noexcept {
  try {
    f();
    return SCAPE_OK;
  } catch (argument_error const& e) {
    return failed(SCAPE_BAD_ARGUMENT, e.what());
  } catch (checkpoint_error const& e) {
    return failed(SCAPE_BAD_CHECKPOINT, e.what());
  } catch (peer_error const& e) {
    return failed(SCAPE_LOST_PEER, e.what());
  } catch (std::exception const& e) {
    return failed(SCAPE_FAILED, e.what());
  } catch (...) {
    return failed(SCAPE_FAILED, "scape: an unknown exception was thrown");
  }
}

//! Returns `pointer`, or throws argument_error if it is null.
template <class T>
T* required(caller op, T* pointer, std::string_view name) {
  if (pointer == nullptr) op.fail(concat({name, " is NULL"}));
  return pointer;
}

}  // namespace scape::detail::c
