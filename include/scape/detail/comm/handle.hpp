// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a communicator's operation returns.

#include <concepts>
#include <exception>
#include <limits>
#include <utility>

#include <scape/context/host.hpp>

namespace scape::detail {

//! A started operation of one rank. Refers to its communicator, or thread_group, which must outlive
//! it.
template <class Engine, class Operation, class Context>
class [[nodiscard]] basic_handle {
  static constexpr bool on_host = std::same_as<Context, host_context>;

 public:
  //! Nothing to wait for.
  basic_handle() noexcept = default;
  basic_handle(Engine& engine, Operation const& operation) noexcept
      : engine_(&engine), operation_(operation) {}
  SCAPE_NOINLINE basic_handle(basic_handle&& other) noexcept { swap(other); }
  basic_handle& operator=(basic_handle&& other) noexcept {
    basic_handle(std::move(other)).swap(*this);
    return *this;
  }
  //! A handle on a stream may be copied. Only the original ends the communicator on an exception.
  basic_handle(basic_handle const& other) noexcept requires(!on_host)
      : engine_(other.engine_),
        operation_(other.operation_),
        exceptions_(std::numeric_limits<int>::max()) {}
  basic_handle& operator=(basic_handle const& other) noexcept requires(!on_host) {
    basic_handle(other).swap(*this);
    return *this;
  }
  //! Waits on the host, and on streams leaves the operation to itself. If an exception destroys it
  //! before `wait`, it ends the communicator.
  SCAPE_NOINLINE ~basic_handle() {
    if (engine_ == nullptr) return;
    if (std::uncaught_exceptions() > exceptions_) {
      engine_->abandon(operation_);
    } else {
      engine_->settle(operation_);
    }
  }

  //! Returns when the result is there and the caller's buffers are free again, or will be for the
  //! work on the context's stream from now on. Throws peer_error, or what the backend throws.
  //! Waiting twice is nothing on the host; several streams may wait.
  SCAPE_NOINLINE void wait(Context const& ctx) const {
    if (engine_ == nullptr) return;
    engine_->expect_thread(operation_);
    auto* const engine = engine_;
    if constexpr (on_host) engine_ = nullptr;
    exceptions_ = std::numeric_limits<int>::max();  // it has been waited for: none abandons it
    engine->wait(operation_, ctx);
  }

  //! Whether the operation is complete, as after `wait`, without waiting. Does this rank's share of
  //! it; cheap while nothing changes. Throws what `wait` would throw, but does not look at the
  //! deadline.
  bool ready(host_context const&) {
    if (engine_ == nullptr) return true;
    engine_->expect_thread(operation_);
    auto* const engine = std::exchange(engine_, nullptr);
    if (engine->ready(operation_)) return true;
    engine_ = engine;
    return false;
  }
  //! On a stream: whether the operation, and all else on its stream, is done. Not during a capture.
  [[nodiscard]] bool ready(Context const&) const requires(!on_host) {
    if (engine_ != nullptr && !engine_->ready(operation_)) return false;
    exceptions_ = std::numeric_limits<int>::max();
    return true;
  }

 private:
  SCAPE_NOINLINE void swap(basic_handle& other) noexcept {
    std::swap(engine_, other.engine_);
    std::swap(operation_, other.operation_);
    std::swap(exceptions_, other.exceptions_);
  }

  mutable Engine* engine_ = nullptr;
  Operation operation_ = {};
  mutable int exceptions_ = std::uncaught_exceptions();
};

}  // namespace scape::detail
