// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The receives that wait on one of Gloo's connections.

#include <cstddef>
#include <exception>
#include <memory>

#include <scape/detail/comm/gloo/mesh.hpp>
#include <scape/detail/comm/gloo/transport.hpp>

namespace scape::detail {

//! The most bytes of one Gloo message.
inline constexpr std::size_t gloo_slot_bytes = std::size_t{1} << 18;

//! A ring of receives that wait on one connection. Gloo sends a message only after the receiver has
//! announced a receive for it, so posting them in advance saves a one-way trip. A slot accepts any
//! message up to its size, and takes physical memory only as far as messages have filled it.
class gloo_inbox {
 public:
  gloo_inbox(gloo_mesh const& mesh, int peer, int connection, std::size_t slots)
      : pair_(&mesh.pair(peer, connection)),
        slots_(slots),
        memory_(new std::byte[slots * gloo_slot_bytes]),
        buffer_(mesh.buffer_of({memory_.get(), slots * gloo_slot_bytes})) {}

  //! Posts a receive for every slot that is free, which includes the last one that next() returned.
  //! After a failure, the messages that have arrived can still be read.
  void post() {
    try {
      for (; !failure_ && posted_ < taken_ + slots_; ++posted_)
        pair_->recv(buffer_.get(), gloo_tag, posted_ % slots_ * gloo_slot_bytes, gloo_slot_bytes);
    } catch (std::exception const&) {
      failure_ = std::current_exception();
    }
  }
  //! Waits for the next message, and returns its slot, or null after interrupt(). Throws Gloo's
  //! exception if the connection has failed.
  [[nodiscard]] std::byte const* next() {
    // Gloo reports a failure only to the receives that have not begun, so one must be left.
    if (failure_ && taken_ + 1 >= posted_) std::rethrow_exception(failure_);
    if (!buffer_->waitRecv(nullptr, gloo_forever)) return nullptr;
    return &memory_[taken_++ % slots_ * gloo_slot_bytes];
  }
  //! Ends the current or the next wait, from any thread.
  void interrupt() const { buffer_->abortWaitRecv(); }

 private:
  gloo_pair* pair_;
  std::size_t slots_, posted_ = 0, taken_ = 0;
  std::unique_ptr<std::byte[]> memory_;
  gloo_buffer buffer_;
  std::exception_ptr failure_;
};

}  // namespace scape::detail
