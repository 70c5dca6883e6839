// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The state that rank threads share, and how they wait for it to change.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <string_view>
#include <thread>
#include <vector>

#include <scape/detail/comm/threads/mail.hpp>
#include <scape/detail/comm/threads/thread_call.hpp>

namespace scape::detail {

//! What a rank waits for: operation `sequence`, or a message.
struct thread_ticket {
  int rank = -1;
  std::string_view operation = {};
  std::int64_t sequence = 0;
  thread_message* message = nullptr;
  unsigned seen = 0;  //!< the version of its state that was looked at
};

class thread_slots {
 public:
  thread_slots(int size, int slots, std::chrono::milliseconds deadline)
      : deadline_(std::min<std::chrono::milliseconds>(deadline, std::chrono::hours(24 * 365))),
        spins_(static_cast<unsigned>(size) <= std::thread::hardware_concurrency() ? 2000 : 0),
        ranks_(static_cast<std::size_t>(size)),
        mail_(size),
        counts_(
            new std::int64_t[2 * ranks_.size() * ranks_.size() * static_cast<std::size_t>(slots)]),
        slots_(static_cast<std::size_t>(slots)) {
    for (std::size_t i = 0; i < slots_.size(); ++i) {
      auto& s = slots_[i];
      s.sequence = static_cast<std::int64_t>(i) - slots;
      s.calls = decltype(s.calls)(ranks_.size());
      s.counts = counts_.get() + 2 * ranks_.size() * ranks_.size() * i;
      s.started = decltype(s.started)(ranks_.size());
      s.claimed = decltype(s.claimed)(ranks_.size());
    }
  }

  [[nodiscard]] int size() const noexcept { return static_cast<int>(ranks_.size()); }

 protected:
  using clock = std::chrono::steady_clock;

  //! Something that threads wait for a change of.
  struct changing {
    std::condition_variable changed;
    std::atomic<unsigned> version = 1;  // for those who look without the mutex
  };

  struct rank_state {
    std::int64_t started = 0;  // operations
    std::int64_t runs = 0;     // communicators that this rank has had
    bool present = false;      // the last one lives
    bool told = false;         // the failure was thrown at it
    changing mail;             // messages that it started first
    thread_ticket const* waits = nullptr;
  };

  struct slot {
    std::int64_t sequence = 0;
    std::vector<thread_call> calls;  // by rank
    std::int64_t* counts = nullptr;  // by rank: what the spans of calls[r] refer to
    std::vector<char> started;       // by rank
    std::vector<char> claimed;       // by part
    int arrived = 0;                 // ranks that started
    int parts = 0;                   // -1 until all have started and agree
    int claims = 0;
    int running = 0;
    int done = 0;
    bool revoked = false;
    changing state;
  };

  [[nodiscard]] rank_state& state(int rank) noexcept {
    return ranks_[static_cast<std::size_t>(rank)];
  }
  [[nodiscard]] slot& slot_of(std::int64_t sequence) noexcept {
    return slots_[static_cast<std::size_t>(sequence) % slots_.size()];
  }
  [[nodiscard]] changing& state_of(thread_ticket const& ticket) noexcept {
    return ticket.message != nullptr ? state(ticket.rank).mail : slot_of(ticket.sequence).state;
  }

  static void notify(changing& state) noexcept {
    state.version.fetch_add(1, std::memory_order_release);
    state.changed.notify_all();
  }
  void notify_all() noexcept {
    for (auto& s : slots_) notify(s.state);
    for (auto& r : ranks_) notify(r.mail);
  }

  //! Gives up the lock until the state has changed or the time is over, or for no reason.
  void pause(std::unique_lock<std::mutex>& lock, changing& state,
             std::optional<clock::time_point> until) const {
    if (spins_ > 0) {
      auto const seen = state.version.load(std::memory_order_relaxed);
      lock.unlock();
      for (int i = 0; i < spins_ && state.version.load(std::memory_order_acquire) == seen; ++i)
        relax();
      acquire(lock);
      if (state.version.load(std::memory_order_relaxed) != seen) return;
    }
    if (until) {
      state.changed.wait_until(lock, *until);
    } else {
      state.changed.wait(lock);
    }
  }

  SCAPE_NOINLINE void acquire(std::unique_lock<std::mutex>& lock) const {
    for (int i = 0; i < spins_; ++i) {
      if (lock.try_lock()) return;
      relax();
    }
    lock.lock();
  }

  static void relax() noexcept {
#if defined(__x86_64__) || defined(__i386__)
    __builtin_ia32_pause();
#endif
  }

  mutable std::mutex mutex_;
  std::chrono::milliseconds deadline_;
  int spins_;  // before sleeping; about as long as a wake-up takes, 0 with fewer cores than ranks
  std::vector<rank_state> ranks_;
  thread_mail mail_;
  std::unique_ptr<std::int64_t[]> counts_;  // of all slots: too large a group fails at once
  std::vector<slot> slots_;
};

}  // namespace scape::detail
