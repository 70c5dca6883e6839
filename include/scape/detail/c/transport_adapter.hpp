// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Offers one of scape's host communicators as a scape_transport.

#include <scape/scape.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <deque>
#include <exception>
#include <span>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/c/transport.hpp>
#include <scape/detail/comm/collective_arguments.hpp>

namespace scape::detail::c {

//! The context of such a transport. split(communicator, color, key) returns a part of it.
template <class Comm, class Split>
class transport_adapter {
 public:
  [[nodiscard]] static scape_transport make(Comm comm, Split split) {
    int const rank = comm.rank(), ranks = comm.size();
    return {sizeof(scape_transport),
            new transport_adapter(std::move(comm), std::move(split)),
            rank,
            ranks,
            all_gather,
            exchange,
            wait,
            abort,
            split_off,
            destroy};
  }

 private:
  using handle = typename Comm::handle_type;

  transport_adapter(Comm comm, Split split) : comm_(std::move(comm)), split_(std::move(split)) {}

  //! Returns a copy of `text` that lasts until this thread's next call.
  SCAPE_NOINLINE static char const* kept(char const* text) noexcept {
    thread_local std::array<char, 1024> message;
    std::snprintf(message.data(), message.size(), "%s", text);
    return message.data();
  }
  //! Calls f(adapter), and returns the message of its exception, or null.
  template <class F>
  static char const* guarded(void* context, F const& f) noexcept {
    try {
      f(*static_cast<transport_adapter*>(context));
      return nullptr;
    } catch (std::exception const& e) {
      return kept(e.what());
    }
  }
  [[nodiscard]] std::span<std::int64_t const> per_rank(std::int64_t const* counts) const noexcept {
    return {counts, at(comm_.size())};
  }
  template <class Byte, class Void>
  [[nodiscard]] std::span<Byte> blocks(Void* memory, std::int64_t const* counts) const noexcept {
    return {static_cast<Byte*>(memory), at(block_begin(per_rank(counts), comm_.size()))};
  }
  //! Keeps a handle until its wait, in a place that later operations use again.
  void* keep(handle started) {
    if (unused_.empty()) unused_.push_back(&handles_.emplace_back());
    auto* const place = unused_.back();
    unused_.pop_back();
    return &(*place = std::move(started));
  }

  static char const* all_gather(void* context, void const* send, void* recv,
                                std::int64_t const* counts, void** request) noexcept {
    return guarded(context, [&](transport_adapter& a) {
      std::span const own(static_cast<std::byte const*>(send), at(counts[a.comm_.rank()]));
      *request = a.keep(a.comm_.all_gather(host_context{}, own, a.blocks<std::byte>(recv, counts),
                                           a.per_rank(counts)));
    });
  }
  static char const* exchange(void* context, void const* send, std::int64_t const* send_counts,
                              void* recv, std::int64_t const* recv_counts,
                              void** request) noexcept {
    return guarded(context, [&](transport_adapter& a) {
      *request = a.keep(a.comm_.exchange(
          host_context{}, a.blocks<std::byte const>(send, send_counts), a.per_rank(send_counts),
          a.blocks<std::byte>(recv, recv_counts), a.per_rank(recv_counts)));
    });
  }
  static char const* wait(void* context, void* request) noexcept {
    return guarded(context, [&](transport_adapter& a) {
      auto const started = std::move(*static_cast<handle*>(request));
      a.unused_.push_back(static_cast<handle*>(request));
      started.wait(host_context{});
    });
  }
  static void abort(void* context, char const* why) noexcept {
    guarded(context, [&](transport_adapter& a) { a.comm_.abort(why); });
  }
  static char const* split_off(void* context, int color, int key, scape_transport* part) noexcept {
    return guarded(context, [&](transport_adapter& a) {
      *part = make(a.split_(a.comm_, color, key), a.split_);
    });
  }
  static void destroy(void* context) noexcept { delete static_cast<transport_adapter*>(context); }

  Comm comm_;
  Split split_;
  std::deque<handle> handles_;
  std::vector<handle*> unused_;
};

template <class Comm, class Split>
[[nodiscard]] scape_transport transport_over(Comm comm, Split split) {
  return transport_adapter<Comm, Split>::make(std::move(comm), std::move(split));
}

}  // namespace scape::detail::c
