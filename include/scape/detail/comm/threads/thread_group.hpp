// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How rank threads of one process meet: a ring of operation slots under one mutex.
//!
//! Operation s of every rank goes into slot s mod R. Starting publishes the rank's buffers there.
//! Once all ranks have started an operation and agree, its parts may be computed by any thread that
//! waits for it, so no rank depends on another one's call of wait. A slot is free for operation
//! s + R as soon as all parts of s are done.
//!
//! Of the two ranks of a message, the one that starts its side first leaves it in the mail; the
//! other one copies, within its start, from buffer to buffer.
//!
//! After a failure no operation starts any more, so buffers published in a slot that is not ready
//! are never touched. Operations that were ready still complete, unless a rank takes its buffers
//! back (`revoked`): then no further part is begun and those that run are waited for.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/comm/long_wait.hpp>
#include <scape/detail/comm/threads/thread_blame.hpp>

namespace scape::detail {

class thread_engine : public thread_blame {
 public:
  using thread_blame::thread_blame;

  //! False if somebody already is this rank.
  [[nodiscard]] bool join(int rank) {
    std::lock_guard const lock(mutex_);
    auto& mine = state(rank);
    if (mine.present) return false;
    mine.present = true;
    ++mine.runs;
    return true;
  }

  void leave(int rank) noexcept {
    std::lock_guard const lock(mutex_);
    auto& mine = state(rank);
    mine.present = false;
    if (failure_ && failure_->rank == rank) unexplained_ = false;
    notify_all();
  }

  //! Publishes a call; waits, with the deadline, while the ring is full.
  thread_ticket start(int rank, thread_call const& call) {
    std::unique_lock lock(mutex_, std::defer_lock);
    acquire(lock);
    auto const sequence = state(rank).started;
    auto& s = slot_of(sequence);
    if (s.sequence != sequence) finish(lock, {.rank = rank, .sequence = s.sequence});
    if (failure_) throw_failure(lock, rank, call.operation);
    if (s.sequence != sequence) {
      s.sequence = sequence;
      s.arrived = s.claims = s.done = 0;
      s.parts = -1;
      std::fill(s.started.begin(), s.started.end(), char{0});
      std::fill(s.claimed.begin(), s.claimed.end(), char{0});
    }
    auto const r = static_cast<std::size_t>(rank);
    s.calls[r] = call;
    auto* counts = s.counts + 2 * r * ranks_.size();
    for (auto* const own : {&s.calls[r].counts, &s.calls[r].recv_counts}) {
      auto* const end = std::ranges::copy(*own, counts).out;
      *own = {std::exchange(counts, end), end};
    }
    s.started[r] = 1;
    ++state(rank).started;
    if (++s.arrived == size()) {
      if (blame_disagreement(s)) throw_failure(lock, rank, call.operation);
      s.parts = parts_of(call);
      notify(s.state);
    }
    return {.rank = rank, .operation = call.operation, .sequence = sequence};
  }

  //! Starts a rank's side of a message. Nothing to wait for if the other side was there.
  std::optional<thread_ticket> start_message(int rank, typed_call const& call) {
    std::unique_lock lock(mutex_, std::defer_lock);
    acquire(lock);
    if (failure_) throw_failure(lock, rank, name_of(call.kind));
    auto* const other = mail_.match(rank, call);
    if (other == nullptr) {
      auto& message = mail_.post(rank, call);
      return thread_ticket{.rank = rank, .operation = name_of(call.kind), .message = &message};
    }
    auto const& send = call.is_send() ? call : other->call;
    auto const& recv = call.is_send() ? other->call : call;
    if (auto const text = disagreement(send, recv); !text.empty()) {
      blame(
          send.root, recv.root,
          concat({text, " as message ", other->number,
                  "; messages from one rank to another are received in the order they are sent"}));
      throw_failure(lock, rank, name_of(call.kind));
    }
    other->matched = true;
    lock.unlock();
    copy_bytes(recv.recv, send.send, send.bytes());
    acquire(lock);
    other->done = true;
    notify(state(other->rank).mail);
    return std::nullopt;
  }

  static void expect_thread(thread_ticket const&) noexcept {}  // any may wait

  //! Returns when the operation is complete; throws peer_error if it never will be. Never waits for
  //! a peer that has started it and computes.
  void wait(thread_ticket const& ticket, host_context const&) {
    std::unique_lock lock(mutex_, std::defer_lock);
    acquire(lock);
    if (!finish(lock, ticket)) throw_failure(lock, ticket.rank, ticket.operation);
  }

  //! Whether it is complete by now, with this thread's help, but without waiting. Then, or if it
  //! throws, the ticket is used up.
  bool ready(thread_ticket& ticket) {
    if (state_of(ticket).version.load(std::memory_order_acquire) == ticket.seen) return false;
    std::unique_lock lock(mutex_, std::defer_lock);
    acquire(lock);
    auto const at = advance(lock, ticket, false);
    ticket.seen = state_of(ticket).version.load(std::memory_order_relaxed);
    if (at == progress::complete || at == progress::failed) release(ticket);
    if (at == progress::failed) throw_failure(lock, ticket.rank, ticket.operation);
    return at == progress::complete;
  }

  //! Waits without telling: a failure shows at the rank's next operation.
  void settle(thread_ticket const& ticket) noexcept {
    std::unique_lock lock(mutex_);
    finish(lock, ticket);
  }

  //! Takes the rank's buffers back, which ends the group. Returns when no thread touches them.
  void abandon(thread_ticket const& ticket) noexcept {
    std::unique_lock lock(mutex_);
    if (!failure_) unexplained_ = true;
    auto* const message = ticket.message;
    blame(ticket.rank, -1,
          concat({"rank ", ticket.rank, " abandoned ", ticket.operation,
                  message != nullptr ? numbered(*message) : numbered(ticket.sequence),
                  " because of an exception"}));
    if (message != nullptr) {
      while (message->matched && !message->done) pause(lock, state_of(ticket), std::nullopt);
      return mail_.release(*message);
    }
    auto& s = slot_of(ticket.sequence);
    if (s.sequence != ticket.sequence) return;
    s.revoked = true;
    while (s.running > 0) pause(lock, s.state, std::nullopt);
  }

 private:
  enum class progress { complete, running, waiting, failed };

  //! One part per rank, but a small operation is done whole: waking a thread would take longer.
  [[nodiscard]] int parts_of(thread_call const& call) const noexcept {
    constexpr std::int64_t small = 16384;  // bytes
    return call.bytes < small ? 1 : size();
  }

  //! Works on what the ticket is for and waits for it. True: complete. False: it failed, and nobody
  //! touches its buffers any more.
  bool finish(std::unique_lock<std::mutex>& lock, thread_ticket const& ticket) {
    // Nobody else starts the other side of a message to oneself.
    bool const alone = ticket.message != nullptr && ticket.message->call.root == ticket.rank;
    std::optional<clock::time_point> until;
    long_wait watch({ticket.operation, ticket.rank, size()});
    state(ticket.rank).waits = &ticket;
    auto at = progress::waiting;
    while (at = advance(lock, ticket, until && clock::now() >= *until),
           at == progress::waiting || at == progress::running) {
      if (at == progress::waiting && !until) {
        until = clock::now() + (alone ? std::chrono::milliseconds(0) : deadline_);
      }
      std::optional<clock::time_point> wake;
      if (at == progress::waiting && until) {
        watch.check([&] { return absent(ticket); });
        wake = std::min(*until, watch.due());
      }
      pause(lock, state_of(ticket), wake);
    }
    state(ticket.rank).waits = nullptr;
    release(ticket);
    if (at == progress::complete) watch.end();
    return at == progress::complete;
  }
  //! Returns the ranks that have not started their side of the ticket's operation.
  [[nodiscard]] SCAPE_COLD std::vector<int> absent(thread_ticket const& ticket) {
    if (ticket.message != nullptr) return {ticket.message->call.root};
    std::vector<int> ranks;
    for (int r = 0; r < size(); ++r) {
      if (state(r).started <= ticket.sequence) ranks.push_back(r);
    }
    return ranks;
  }

  void release(thread_ticket const& ticket) noexcept {
    if (ticket.message != nullptr) mail_.release(*ticket.message);
  }

  //! Does what there is to do without waiting. `late`: ends the group if a rank is missing.
  progress advance(std::unique_lock<std::mutex>& lock, thread_ticket const& ticket, bool late) {
    if (ticket.message != nullptr) {
      auto const& message = *ticket.message;
      if (message.done) return progress::complete;
      if (message.matched) return progress::running;
      if (!failure_) blame_absent(message, late);
      return failure_ ? progress::failed : progress::waiting;
    }
    auto& s = slot_of(ticket.sequence);
    while (s.sequence == ticket.sequence && s.done != s.parts) {
      bool const agreed = s.parts > 0 && !s.revoked;
      if (agreed && s.claims < s.parts) {
        run_part(lock, s, ticket.rank);
      } else if (agreed || s.running > 0) {
        return progress::running;
      } else {
        if (!failure_) blame_absent(s, ticket.rank, late);
        return failure_ ? progress::failed : progress::waiting;
      }
    }
    return progress::complete;
  }

  void run_part(std::unique_lock<std::mutex>& lock, slot& s, int rank) noexcept {
    int part = rank % s.parts;
    while (s.claimed[static_cast<std::size_t>(part)] != 0) part = (part + 1) % s.parts;
    s.claimed[static_cast<std::size_t>(part)] = 1;
    ++s.claims;
    ++s.running;
    int const end = s.parts == 1 ? size() : part + 1;
    lock.unlock();
    for (int p = part; p < end; ++p) s.calls[0].produce(s.calls, p);
    acquire(lock);
    --s.running;
    if (++s.done == s.parts || (s.revoked && s.running == 0)) notify(s.state);
  }
};

}  // namespace scape::detail
