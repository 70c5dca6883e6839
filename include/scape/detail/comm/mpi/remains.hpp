// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Winds up failed MPI communicators during the operations of later ones.
//!
//! MPI cannot cancel a send, so a long one ends only if the peer receives it. Each rank therefore
//! sends every peer a last message, the release, once the memory of its unfinished sends to that
//! peer is certain to stay valid. The peer then discards all messages up to the release.
//!
//! A rank frees the MPI_Comm once it has every peer's release and its own requests are complete.
//! Any earlier, MPI could deliver a stale message to a new communicator with the same context id.
//! So the MPI_Comm of a dead rank stays allocated, as does the memory of the sends to it.

#include <mpi.h>
#ifdef __linux__
#include <sys/mman.h>
#include <unistd.h>
#endif

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <new>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/base/held_memory.hpp>
#include <scape/detail/comm/mpi/operation.hpp>
#include <scape/detail/comm/mpi/roll_call.hpp>
#include <scape/detail/comm/mpi/support.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Returns whether MPI is done with the request, with or without an error. It never waits.
[[nodiscard]] inline bool mpi_has_ended(MPI_Request& request) noexcept {
  int ended = 0;
  if (request != MPI_REQUEST_NULL) MPI_Test(&request, &ended, MPI_STATUS_IGNORE);
  if (ended != 0) request = MPI_REQUEST_NULL;
  return request == MPI_REQUEST_NULL;
}

//! Holds what MPI still uses of one communicator that did not end in order.
class mpi_remains {
 public:
  struct message : mpi_piece {
    bool is_guarded = false;  //!< See guarded_memory.
  };

  mpi_remains(MPI_Comm comm, bool owner, int rank, int size, std::shared_ptr<mpi_roll_call> roll,
              std::span<mpi_piece const> unfinished)
      : comm_(comm), owner_(owner), roll_(std::move(roll)) {
    for (auto const& piece : unfinished)
      messages_.push_back({piece, piece.data.empty() || guarded_memory::contains(piece.data)});
    // A borrowed communicator also carries its owner's messages, which must not be discarded.
    for (int r = 0; owner && r < size; ++r) {
      if (r != rank) peers_.emplace_back().rank = r;
    }
  }

  [[nodiscard]] std::span<message const> messages() const noexcept { return messages_; }
  //! Returns whether a receive is unfinished, or this rank's notice has not left yet.
  [[nodiscard]] bool is_busy() const noexcept {
    return !roll_->sent() || !std::ranges::all_of(messages_, &message::sends);
  }
  //! Declares that the communicator's object is destroyed.
  void close() noexcept { is_closed_ = true; }

  //! Does what is possible without waiting. Returns true once nothing remains.
  [[nodiscard]] bool advance() noexcept {
    // The owner of a borrowed communicator has its error handler back, which may be fatal.
    if (is_closed_ && !owner_) return messages_.empty() && is_told_;
    for (auto& each : messages_) static_cast<void>(mpi_has_ended(each.request));
    std::erase_if(messages_, [](auto const& each) { return each.request == MPI_REQUEST_NULL; });
    is_told_ = roll_->sent();
    if (!owner_) return false;
    roll_->listen();
    // Without a failure, a late peer may still leave in order, and would not expect a release.
    bool const has_failed = roll_->any_failed();
    bool is_quiet = has_failed || roll_->complete();
    for (auto& each : peers_) {
      if (!has_failed) break;
      is_quiet &= release(each);
      is_quiet &= drain(each);
    }
    if (!is_closed_ || !is_quiet || !is_told_ || !messages_.empty()) return false;
    MPI_Comm_free(&comm_);
    return true;
  }

 private:
  struct discard {
    std::unique_ptr<std::byte[]> bytes;
    MPI_Request receive = MPI_REQUEST_NULL;
  };
  struct peer {
    int rank = 0;
    bool is_released = false;  // This rank has started its release to the peer.
    bool is_drained = false;   // This rank has started to receive the peer's release.
    MPI_Request release = MPI_REQUEST_NULL;
    std::list<discard> discards;
  };

  // NOLINTBEGIN(clang-analyzer-optin.mpi.MPI-Checker): it does not know that MPI_Test ends requests

  //! Sends the release if that is safe by now, and returns whether it has left.
  bool release(peer& to) noexcept {
    auto const is_unsafe = [&](message const& each) {
      return each.sends && each.peer == to.rank && !each.is_guarded;
    };
    if (!to.is_released && std::ranges::none_of(messages_, is_unsafe)) {
      to.is_released = true;
      MPI_Isend(nullptr, 0, MPI_BYTE, to.rank, mpi_wire::release_tag, comm_, &to.release);
    }
    return to.is_released && mpi_has_ended(to.release);
  }

  //! Discards the peer's messages if its release has arrived, and returns whether none is left.
  //! It receives them all at once, because a long send may have many pieces and passes are rare.
  bool drain(peer& from) noexcept {
    MPI_Status next;
    auto const has_arrived = [&](int tag) {
      int found = 0;
      return MPI_Iprobe(from.rank, tag, comm_, &found, &next) == MPI_SUCCESS && found != 0;
    };
    while (!from.is_drained && has_arrived(mpi_wire::release_tag) && has_arrived(MPI_ANY_TAG)) {
      // The caller may still receive messages of its own on native_handle().
      if (next.MPI_TAG < mpi_wire::notice_tag && !is_closed_) break;
      int bytes = 0;
      MPI_Get_count(&next, MPI_BYTE, &bytes);
      if (bytes < 0) break;
      try {
        from.discards.push_back(
            {std::make_unique_for_overwrite<std::byte[]>(static_cast<std::size_t>(bytes))});
      } catch (std::bad_alloc const&) {
        break;
      }
      auto& into = from.discards.back();
      if (MPI_Irecv(into.bytes.get(), bytes, MPI_BYTE, from.rank, next.MPI_TAG, comm_,
                    &into.receive) != MPI_SUCCESS)
        break;
      from.is_drained = next.MPI_TAG == mpi_wire::release_tag;
    }
    from.discards.remove_if([](discard& each) { return mpi_has_ended(each.receive); });
    return from.is_drained && from.discards.empty();
  }

  // NOLINTEND(clang-analyzer-optin.mpi.MPI-Checker)

  MPI_Comm comm_;
  bool owner_;
  bool is_closed_ = false, is_told_ = false;
  std::shared_ptr<mpi_roll_call> roll_;
  std::vector<message> messages_;
  std::vector<peer> peers_;
};

//! Keeps the remains of this process's communicators, and the host_buffers that their messages use.
//! Only holds() and adopt() may run on a thread that must not call MPI.
class mpi_cleanup final : public memory_holder {
 public:
  //! The object is never destroyed, because a host_buffer may outlive any static object.
  [[nodiscard]] static mpi_cleanup& instance() {
    static auto* const only = new mpi_cleanup;
    return *only;
  }
  //! Advances all remains once a second, or as often as takes a hundredth of the time. It costs one
  //! load in a process without a failure.
  static void poll() noexcept {
    if (mpi_memory_holder.load() == nullptr) return;
    auto& self = instance();
    std::unique_lock const lock(self.mutex_, std::try_to_lock);
    if (lock && !self.remains_.empty() && clock::now() >= self.next_poll_) self.advance();
  }
  //! Advances all remains at least once, and until none is left or the time is over.
  static void flush(std::chrono::milliseconds limit = {}) noexcept {
    if (mpi_memory_holder.load() == nullptr) return;
    auto& self = instance();
    self.advance_while([&] { return !self.remains_.empty(); }, limit);
  }

  //! Takes over the remains, whose address stays valid until close(). It waits briefly for the
  //! cancelled receives, but a receive that a dead peer has begun never ends.
  [[nodiscard]] mpi_remains* add(mpi_remains remains) {
    std::unique_lock lock(mutex_);
    auto* const added = &remains_.emplace_back(std::move(remains));
    mpi_memory_holder = this;
    lock.unlock();
    advance_while([&] { return added->is_busy(); }, std::chrono::milliseconds(200));
    return added;
  }
  void close(mpi_remains* remains) noexcept {
    std::lock_guard const lock(mutex_);
    advance();
    remains->close();
    advance();
  }
  //! Returns the number of communicators that are not wound up yet.
  [[nodiscard]] std::size_t size() noexcept {
    std::lock_guard const lock(mutex_);
    return remains_.size();
  }

  [[nodiscard]] bool holds(std::span<std::byte const> bytes) noexcept override {
    std::lock_guard const lock(mutex_);
    return !first_held(bytes, /*only_guarded=*/false).empty();
  }
  [[nodiscard]] bool adopt(std::span<std::byte> block) noexcept override {
    std::lock_guard const lock(mutex_);
    if (first_held(block).empty()) return false;
    for (auto rest = block; !rest.empty();) {
      auto const held = first_held(rest);
      auto const gap =
          held.empty() ? rest.size() : static_cast<std::size_t>(held.data() - rest.data());
      discard_pages(rest.first(gap));
      rest = rest.subspan(gap + held.size());
    }
    try {
      adopted_.push_back(block);
    } catch (std::bad_alloc const&) {  // NOLINT(bugprone-empty-catch): the block then leaks
    }
    return true;
  }

 private:
  using clock = std::chrono::steady_clock;

  mpi_cleanup() = default;
  ~mpi_cleanup() = default;

  template <class F>
  void advance_while(F const& condition, std::chrono::milliseconds limit) noexcept {
    auto const until = clock::now() + limit;
    for (mpi_backoff pause;; pause()) {
      std::lock_guard const lock(mutex_);
      advance();
      if (!condition() || clock::now() >= until) return;
    }
  }

  // The following functions need the mutex.

  void advance() noexcept {
    auto const start = clock::now();
    remains_.remove_if([](mpi_remains& each) { return each.advance(); });
    std::erase_if(adopted_, [&](std::span<std::byte> block) {
      if (!first_held(block).empty()) return false;
      free_host_block(block.data());
      return true;
    });
    // Without the limit, one stall of this process would postpone the rest for minutes.
    auto const now = clock::now();
    next_poll_ = now + std::min<clock::duration>(99 * (now - start), std::chrono::seconds(1));
  }

  //! Returns the lowest part of `bytes` that a message uses, or an empty span. The default ignores
  //! unguarded messages, because a later host_buffer may have reused their addresses.
  [[nodiscard]] std::span<std::byte const> first_held(std::span<std::byte const> bytes,
                                                      bool only_guarded = true) const noexcept {
    auto const base = reinterpret_cast<std::uintptr_t>(bytes.data());
    std::span<std::byte const> first;
    for (auto const& communicator : remains_) {
      for (auto const& each : communicator.messages()) {
        auto const address = reinterpret_cast<std::uintptr_t>(each.data.data());
        auto const begin = std::max(address, base);
        auto const end = std::min(address + each.data.size(), base + bytes.size());
        if (begin >= end || (only_guarded && !each.is_guarded)) continue;
        auto const part = bytes.subspan(begin - base, end - begin);
        if (first.empty() || part.data() < first.data()) first = part;
      }
    }
    return first;
  }

  //! Returns the whole pages in `unused` to the system, so that a message to a dead rank does not
  //! keep an optimizer's entire state resident.
  static void discard_pages([[maybe_unused]] std::span<std::byte> unused) noexcept {
#ifdef __linux__
    auto const page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
    void* begin = unused.data();
    auto bytes = unused.size();
    if (std::align(page, page, begin, bytes) != nullptr)
      ::madvise(begin, bytes / page * page, MADV_DONTNEED);
#endif
  }

  std::mutex mutex_;
  std::list<mpi_remains> remains_;
  std::vector<std::span<std::byte>> adopted_;
  clock::time_point next_poll_;
};

}  // namespace scape::detail
