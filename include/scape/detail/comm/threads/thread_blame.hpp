// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which rank has ended a thread group, and the error that the others get.

#include <exception>
#include <string>
#include <utility>

#include <scape/detail/comm/threads/thread_slots.hpp>
#include <scape/error.hpp>

namespace scape {

//! Why a thread group no longer works.
struct thread_failure {
  int rank;             //!< the rank to blame
  std::string message;  //!< what it did, with its rank
};

namespace detail {

class thread_blame : public thread_slots {
 public:
  using thread_slots::thread_slots;

  //! Ends the group: `rank` failed because of `what`.
  SCAPE_COLD void fail(int rank, std::string const& what) {
    std::lock_guard const lock(mutex_);
    blame(rank, -1, concat({"rank ", rank, " failed: ", what}));
  }

  //! Ends the group for an exception out of the rank's function, unless the group's failure was
  //! its cause. `consequence`: it tells of a failure elsewhere, which another rank may explain.
  SCAPE_COLD void fail(int rank, std::string const& what, std::exception_ptr exception,
                       bool consequence) {
    std::lock_guard const lock(mutex_);
    if (state(rank).told) return;
    if (!cause_ || (consequence_ && !consequence)) {
      if (cause_ && failure_ && failure_->rank != rank) failure_.reset();  // it is this one's
      cause_ = std::move(exception);
      consequence_ = consequence;
    }
    if (failure_ && failure_->rank == rank) {
      failure_->message += "; it failed: " + what;
      unexplained_ = false;
      notify_all();
    } else {
      blame(rank, -1, concat({"rank ", rank, " failed: ", what}));
    }
  }

  [[nodiscard]] std::optional<thread_failure> failure() const {
    std::lock_guard const lock(mutex_);
    return failure_;
  }

  //! The first exception given to `fail` that is no consequence of another one, or the first.
  [[nodiscard]] std::exception_ptr cause() const {
    std::lock_guard const lock(mutex_);
    return cause_;
  }

 protected:
  static std::string numbered(std::int64_t sequence) {
    return concat({" (operation ", sequence, ")"});
  }
  static std::string numbered(thread_message const& message) {
    return concat({" (message ", message.number, ")"});
  }

  //! The group's failure is the first one. `other` is the peer to name to `rank` itself.
  SCAPE_COLD void blame(int rank, int other, std::string message) {
    if (failure_) return;
    failure_ = thread_failure{rank, std::move(message)};
    other_ = other;
    notify_all();
  }

  bool blame_disagreement(slot const& s) {
    auto const started = [&](int r) { return s.started[static_cast<std::size_t>(r)] != 0; };
    auto const compare = [&](int a, int b) {
      return disagreement(a, s.calls[static_cast<std::size_t>(a)], b,
                          s.calls[static_cast<std::size_t>(b)]);
    };
    for (int r = 0; r < size(); ++r) {
      for (int other = 0; started(r) && other < r; ++other) {
        if (!started(other)) continue;
        auto text = compare(other, r);
        if (text.empty()) text = compare(r, other);
        // Only an exchange differs by pair: other calls agree with all ranks if they do with one.
        if (text.empty() && s.calls[static_cast<std::size_t>(r)].recv_counts.empty()) break;
        if (text.empty()) continue;
        blame(r, other,
              concat({text, " as operation ", s.sequence,
                      "; every rank must start the same operations in the same order"}));
        return true;
      }
    }
    return false;
  }

  //! Ends the group if a rank that has not started the slot's operation never will or is too late.
  SCAPE_COLD void blame_absent(slot const& s, int rank, bool late) {
    std::string names;
    int first = -1, absent = 0;  // the one that is behind the others
    bool any_left = false;
    auto const left = [&](rank_state const& r) { return has_left(r, rank); };
    for (auto const& r : ranks_) any_left |= left(r) && r.started <= s.sequence;
    if (!any_left && !late) return;
    if (blame_disagreement(s)) return;
    for (int r = 0; r < size(); ++r) {
      if (state(r).started > s.sequence || (any_left && !left(state(r)))) continue;
      if (first < 0 || state(r).started < state(first).started) first = r;
      names += concat({absent++ == 0 ? " " : ", ", r});
    }
    auto text = concat({absent == 1 ? "rank" : "ranks", names,
                        any_left ? " left without starting " : " did not start ",
                        describe(s.calls[static_cast<std::size_t>(rank)]), numbered(s.sequence)});
    if (!any_left) text += concat({" within ", deadline_.count(), " ms"});
    auto const* const waits = state(first).waits;
    if (waits != nullptr && waits->message != nullptr) return blame_cause(first, rank, text);
    blame(first, rank, std::move(text));
  }

  //! Ends the group if the other side of a message will never be started or is too late.
  SCAPE_COLD void blame_absent(thread_message const& message, bool late) {
    int const peer = message.call.root;
    bool const left = has_left(state(peer), message.rank);
    if (!left && !late) return;
    auto const what = describe(message.call.other_side(message.rank)) + numbered(message);
    auto text = concat({"rank ", peer});
    if (left) {
      text += concat({" left without starting ", what});
    } else if (peer == message.rank) {
      text += concat({" waits without having started ", what});
    } else {
      text += concat({" did not start ", what, " within ", deadline_.count(), " ms"});
    }
    blame_cause(peer, message.rank, text);
  }

  //! Whether `peer` has left the run that `rank` is in.
  [[nodiscard]] bool has_left(rank_state const& peer, int rank) noexcept {
    return !peer.present && peer.runs >= state(rank).runs;
  }

  //! Blames `absent`, or the rank that holds it up.
  SCAPE_COLD void blame_cause(int absent, int rank, std::string text) {
    int const cause = cause_of(absent, rank);
    if (cause != absent) {
      text += concat({"; rank ", absent, " waits for rank ", cause});
    }
    blame(cause, rank, std::move(text));
  }

  //! The rank that `absent` waits for, the one that this one waits for, and so on; `absent` itself
  //! if that comes back to it or to `rank`.
  [[nodiscard]] int cause_of(int absent, int rank) {
    int cause = absent;
    for (int step = 0; step < size(); ++step) {
      auto const* const ticket = state(cause).waits;
      if (ticket == nullptr) return cause;
      if (ticket->message != nullptr) {
        cause = ticket->message->call.root;
      } else {
        auto const late = std::find_if(ranks_.begin(), ranks_.end(), [&](rank_state const& r) {
          return r.started <= ticket->sequence;
        });
        if (late == ranks_.end()) return cause;
        cause = static_cast<int>(late - ranks_.begin());
      }
      if (cause == absent || cause == rank) break;
    }
    return absent;
  }

  //! A rank that unwinds reports its exception after it has abandoned its operations, which is
  //! worth a moment's wait.
  [[noreturn]] SCAPE_COLD void throw_failure(std::unique_lock<std::mutex>& lock, int rank,
                                             std::string_view operation) {
    auto const until = clock::now() + std::min(deadline_, std::chrono::milliseconds(1000));
    while (unexplained_ && failure_->rank != rank && clock::now() < until) {
      pause(lock, slots_[0].state, until);
    }
    if (clock::now() >= until) unexplained_ = false;
    state(rank).told = true;
    auto const peer = failure_->rank == rank && other_ >= 0 ? other_ : failure_->rank;
    throw peer_error(std::string(operation), failure_->message, peer, rank, size());
  }

  std::optional<thread_failure> failure_;
  int other_ = -1;
  bool unexplained_ = false;  // the failure is an abandoned operation, why may still follow
  std::exception_ptr cause_;
  bool consequence_ = false;  // cause_ is one
};

}  // namespace detail
}  // namespace scape
