// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Copies, fills and synchronization on the host.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <initializer_list>
#include <optional>
#include <span>
#include <utility>

#include <scape/context/host.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/base/stopwatch.hpp>
#include <scape/detail/host/background.hpp>
#include <scape/error.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! A functor whose run_range(first, last) for_each_index() calls instead of looping over the
//! indices.
template <class F>
concept runs_ranges = requires(F const& f, std::int64_t i) {
  f.run_range(i, i);
};

template <>
struct runtime<host_context> {
  using buffer = host_buffer;
  using host_side_buffer = host_buffer;
  //! A buffer that a rank may allocate and free while other ranks of its process communicate.
  using step_buffer = host_buffer;
  //! What runs a delayed step, and the same for a communicator whose waits block the host.
  using background = background_thread;
  using blocking_background = background_thread;
  //! Whether to pad all-gather messages to equal length, because the backend gathers those much
  //! faster.
  static constexpr bool pads_all_gather = false;
  //! While an instance exists, synchronize() defers errors that kernels have reported to a later
  //! call. It has no effect on the host.
  struct hold_faults {};

  //! Checks that the context's processor can access the buffers.
  static void expect_reachable(caller, host_context const&,
                               std::initializer_list<named_buffer>) noexcept {}

  //! Checks that the context, and the communicator if one is given, belong to the current device.
  template <class... C>
  static void expect_usable(caller, host_context const&, C const&...) noexcept {}

  //! Calls f(i) for i < n, in any order, unless `skip` points to true.
  template <class F>
  static void for_each_index(caller, host_context const& ctx, std::int64_t n, F const& f,
                             bool const* skip = nullptr) {
    if (skip != nullptr && *skip) return;
    ctx.parallel(n, [&](int part, int parts) {
      auto const [first, last] = part_of(n, part, parts);
      auto const local = f;  // stores cannot alias a copy, so the loop vectorizes
      if constexpr (runs_ranges<F>) {
        local.run_range(first, last);
      } else {
        for (auto i = first; i < last; ++i) local(i);
      }
    });
  }
  //! Calls f once.
  template <class F>
  static void run(caller, host_context const&, F const& f) {
    f();
  }
  //! Copies between the context's memory and host memory, and blocks until the copy is complete.
  static void copy(caller, void* to, void const* from, std::size_t bytes) {
    if (bytes > 0) std::memcpy(to, from, bytes);
  }
  static void clear(caller, std::span<std::byte> bytes) { std::ranges::fill(bytes, std::byte{}); }
  static void enqueue_clear(caller who, host_context const&, std::span<std::byte> bytes) {
    clear(who, bytes);
  }
  //! Copies bytes after the context's earlier work. On CUDA this is an asynchronous copy on the
  //! stream.
  static void enqueue_copy(caller, host_context const&, void* to, void const* from,
                           std::size_t bytes) {
    if (bytes > 0) std::memcpy(to, from, bytes);
  }

  //! Waits for the context's work, subject to the communicator's timeout. Host work is synchronous,
  //! so there is nothing to wait for.
  template <class C>
  static void synchronize(caller, host_context const&, C&) noexcept {}
  template <class C>
  static void drain(caller, host_context const&, C&) noexcept {}
  static void finish(caller, host_context const&) noexcept {}

  static bool is_capturing(caller, host_context const&) noexcept { return false; }
  //! A side stream for work that may run concurrently with the context's. The host runs it inline.
  struct beside {
    host_context after(caller, host_context const& ctx) const noexcept { return ctx; }
    void join(caller, host_context const&) const noexcept {}
  };
  //! One number per notice_kind, which the context's work may write, and which the host polls
  //! without waiting.
  class notices {
   public:
    [[nodiscard]] std::int64_t* address(caller) noexcept { return values_; }
    //! Returns a number and resets it. Returns 0 if nothing was written since the last call.
    [[nodiscard]] std::int64_t take(notice_kind kind) noexcept {
      return std::exchange(values_[static_cast<int>(kind)], 0);
    }

   private:
    std::int64_t values_[notice_kinds] = {};
  };
  //! A point in a context's work that other contexts can wait for.
  struct marker {
    void record(caller, host_context const&) const noexcept {}
    void wait(caller, host_context const&) const noexcept {}
    [[nodiscard]] static bool is_reached() noexcept { return true; }
  };
  //! Measures the time between two points in a context's work.
  class timer {
   public:
    void start(caller, host_context const&) noexcept { watch_.lap(); }
    void stop(caller, host_context const&) noexcept { seconds_ = watch_.lap() / 1000; }
    //! Returns nothing until the work has reached both points. It does not wait.
    [[nodiscard]] std::optional<double> seconds() const noexcept { return seconds_; }

   private:
    stopwatch watch_;
    double seconds_ = 0;
  };
};

}  // namespace scape::detail
