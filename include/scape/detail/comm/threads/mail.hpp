// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The queues of unmatched sends and receives between rank threads.
//!
//! The sends and receives from one rank to another are matched in the order in which they start. A
//! queue therefore holds only sends or only receives, and a call of the opposite kind matches its
//! oldest entry.

#include <cstddef>
#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include <scape/detail/comm/typed_call.hpp>

namespace scape::detail {

//! A send or a receive that was started before its counterpart. call.root is the peer's rank.
struct thread_message {
  typed_call call;
  int rank = -1;  //!< the rank that started this call
  //! The sequence number among the messages from this sender to this receiver.
  std::int64_t number = 0;
  bool matched = false;  //!< the peer has started the matching call, which copies the data
  bool done = false;
  thread_message* next = nullptr;
};

//! Returns an empty string if a send and a receive agree in type and length, and otherwise an error
//! message that describes both calls.
inline std::string disagreement(typed_call const& send, typed_call const& recv) {
  std::string more_send, more_recv;
  if (send.element == recv.element && send.total == recv.total) {
    if (send.element_size == recv.element_size) return {};
    more_send = concat({" of ", send.element_size, " bytes each"});
    more_recv = concat({" of ", recv.element_size, " bytes each"});
  }
  return concat({"rank ", send.root, " started ", describe(recv), more_recv, ", rank ", recv.root,
                 " ", describe(send), more_send});
}

class thread_mail {
 public:
  explicit thread_mail(int size) : size_(static_cast<std::size_t>(size)) {}

  //! Dequeues and returns the peer's matching send or receive, or null if the peer has not started
  //! it.
  [[nodiscard]] thread_message* match(int rank, typed_call const& call) {
    auto& d = direction_of(rank, call);
    auto const ahead = call.is_send() ? d.received - d.sent : d.sent - d.received;
    if (ahead <= 0) return nullptr;
    auto* const other = d.first;
    d.first = other->next;
    ++(call.is_send() ? d.sent : d.received);
    return other;
  }

  //! Enqueues a send or receive whose counterpart the peer has not started yet.
  [[nodiscard]] thread_message& post(int rank, typed_call const& call) {
    auto& d = direction_of(rank, call);
    auto* message = free_;
    if (message == nullptr) {
      message = &messages_.emplace_back();
    } else {
      free_ = message->next;
    }
    *message = {.call = call, .rank = rank, .number = (call.is_send() ? d.sent : d.received)++};
    (d.first == nullptr ? d.first : d.last->next) = message;
    d.last = message;
    return *message;
  }

  //! Returns the entry to the free list.
  void release(thread_message& message) noexcept {
    message.next = free_;
    free_ = &message;
  }

 private:
  struct direction {
    std::int64_t sent = 0;
    std::int64_t received = 0;
    thread_message* first = nullptr;  // the head of the queue of unmatched calls
    thread_message* last = nullptr;
  };

  [[nodiscard]] direction& direction_of(int rank, typed_call const& call) {
    directions_.resize(size_ * size_);  // allocates at the group's first message
    auto const from = static_cast<std::size_t>(call.is_send() ? rank : call.root);
    auto const to = static_cast<std::size_t>(call.is_send() ? call.root : rank);
    return directions_[from * size_ + to];
  }

  std::size_t size_;
  std::vector<direction> directions_;    // one queue per pair, at sender * size_ + receiver
  std::deque<thread_message> messages_;  // a deque keeps their addresses stable
  thread_message* free_ = nullptr;
};

}  // namespace scape::detail
