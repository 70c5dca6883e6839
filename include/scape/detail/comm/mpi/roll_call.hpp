// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The one message that every rank of an MPI communicator sends to every other when it ends its
//! part in it, in order or not, and what the survivors of a failure conclude from these.

#include <mpi.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include <scape/detail/comm/mpi/operation.hpp>
#include <scape/detail/comm/mpi/recovery.hpp>

namespace scape::detail {

enum class mpi_ending : std::int32_t {
  none,     //!< nothing heard
  left,     //!< destroyed in order
  failed,   //!< by itself
  gave_up,  //!< on the others
};

struct mpi_notice {
  mpi_ending ending = mpi_ending::none;
  int peer = -1;                      //!< whom it blames, or waited for
  std::array<char, 320> text{};       //!< what happened, or what it waited for
  std::int64_t started = 0;           //!< collective operations
  std::int64_t sends = 0, recvs = 0;  //!< messages started with the rank that gets the notice
  bool is_late = false;               //!< The sender's timeout expired while it awaited that rank.
};
static_assert(std::is_trivially_copyable_v<mpi_notice>);

//! Why a communicator no longer works.
struct mpi_failure {
  int peer;
  std::string message;
  int code = MPI_SUCCESS;  //!< if it is MPI's
};

class mpi_roll_call {
 public:
  mpi_roll_call(MPI_Comm comm, int rank, int size)
      : comm_(comm), rank_(rank), heard_(static_cast<std::size_t>(size)), told_(heard_.size()) {}

  //! How many operations this rank has started.
  [[nodiscard]] std::int64_t& started() noexcept { return started_; }
  //! How many messages this rank has started with the same peer and direction.
  [[nodiscard]] std::int64_t& started(call_signature const& message) noexcept {
    auto& told = told_[static_cast<std::size_t>(message.root)];
    return message.is_send() ? told.sends : told.recvs;
  }

  //! Starts to tell every peer how this rank ended. Only the first time. If its timeout has ended
  //! the communicator, `late` has the ranks that it awaited.
  void tell(mpi_ending ending, int peer, std::string_view text, std::span<int const> late = {}) {
    if (!silent(rank_)) return;
    has_timed_out_ = !late.empty();
    for (int const r : late) told_[static_cast<std::size_t>(r)].is_late = true;
    sends_.assign(heard_.size(), MPI_REQUEST_NULL);
    for (int r = 0; r < size(); ++r) {
      auto& told = told_[static_cast<std::size_t>(r)];
      told.ending = ending;
      told.peer = peer;
      told.started = started_;
      text.copy(told.text.data(), told.text.size() - 1);
      if (r == rank_) continue;
      MPI_Isend(&told, sizeof told, MPI_BYTE, r, mpi_wire::notice_tag, comm_,
                &sends_[static_cast<std::size_t>(r)]);
    }
    heard_[static_cast<std::size_t>(rank_)] = told_[static_cast<std::size_t>(rank_)];
  }

  //! Whether the notice needs no more memory.
  [[nodiscard]] bool sent() noexcept {
    return std::ranges::all_of(sends_, [](MPI_Request& request) {
      int complete = 0;
      return MPI_Test(&request, &complete, MPI_STATUS_IGNORE) != MPI_SUCCESS || complete != 0;
    });
  }

  //! Takes the notices that have come. Returns whether there are any by now.
  bool listen() noexcept {
    int here = 0;
    MPI_Status status;
    while (MPI_Iprobe(MPI_ANY_SOURCE, mpi_wire::notice_tag, comm_, &here, &status) == MPI_SUCCESS &&
           here != 0) {
      MPI_Recv(&heard_[static_cast<std::size_t>(status.MPI_SOURCE)], sizeof(mpi_notice), MPI_BYTE,
               status.MPI_SOURCE, mpi_wire::notice_tag, comm_, MPI_STATUS_IGNORE);
      any_ = true;
      // Of ranks that have waited for each other, the first to time out was not late.
      if (at(status.MPI_SOURCE).is_late && !has_timed_out_) mpi_recovery::note_lateness();
    }
    return any_;
  }

  //! Whether every rank has told how it ended, this one too.
  [[nodiscard]] bool complete() const noexcept {
    return std::ranges::none_of(heard_, [](auto const& n) { return n.ending == mpi_ending::none; });
  }

  //! The lowest peer that ended like this, -1 if there is none.
  [[nodiscard]] int first(mpi_ending ending) const noexcept {
    int r = 0;
    while (r < size() && (r == rank_ || at(r).ending != ending)) ++r;
    return r < size() ? r : -1;
  }
  //! Whether a peer ended other than in order: then all ranks do.
  [[nodiscard]] bool broken() const noexcept {
    return first(mpi_ending::failed) >= 0 || first(mpi_ending::gave_up) >= 0;
  }
  //! Returns whether any rank, including this one, ended other than in order.
  [[nodiscard]] bool any_failed() const noexcept {
    return broken() || (!silent(rank_) && at(rank_).ending != mpi_ending::left);
  }
  //! The lowest peer that has left without starting its part of the operation, -1 if there is none.
  [[nodiscard]] int deserter(mpi_operation const& operation) const noexcept {
    if (operation.is_message()) {
      int const r = operation.typed->root;
      auto const sides = operation.typed->is_send() ? at(r).recvs : at(r).sends;
      return at(r).ending == mpi_ending::left && sides <= operation.number ? r : -1;
    }
    for (int r = 0; r < size(); ++r) {
      if (r != rank_ && at(r).ending == mpi_ending::left && at(r).started <= operation.number) {
        return r;
      }
    }
    return -1;
  }

  //! What ended an operation of which the `missing` ranks have not done their part; `late` tells of
  //! the deadline.
  [[nodiscard]] mpi_failure blame(mpi_operation const& operation, std::vector<int> missing,
                                  std::string const& late) const {
    if (int const r = first(mpi_ending::failed); r >= 0) {
      return {at(r).peer == rank_ ? r : at(r).peer, at(r).text.data()};
    }
    if (int const r = deserter(operation); r >= 0) {
      return {r, rank_name(r) + " left without starting " + describe_awaited(operation, rank_)};
    }
    if (std::ranges::any_of(missing, [&](int r) { return silent(r); })) {
      std::erase_if(missing, [&](int r) { return !silent(r); });
    }
    std::string text = missing.size() == 1 ? "rank" : "ranks";
    for (int const r : missing) text += (r == missing[0] ? " " : ", ") + std::to_string(r);
    text += " did not start or finish " + describe_awaited(operation, rank_) + late;

    int const blamed = missing[0], next = at(blamed).peer;
    text += "; " + rank_name(blamed) +
            (next < 0 ? " does not answer, look there for an error"
                      : " waited for " + rank_name(next) + " in " + at(blamed).text.data());
    if (operation.typed && next >= 0) text += "; check that types, counts and operators agree";
    return {operation.is_message() ? cause_of(blamed) : blamed, text};
  }

 private:
  //! The end of the chain of waiting ranks that begins at `absent`; `absent` if it is a cycle.
  [[nodiscard]] int cause_of(int absent) const noexcept {
    for (int step = 0, r = absent; step < size(); ++step, r = at(r).peer) {
      if (at(r).peer < 0) return r;
    }
    return absent;
  }
  [[nodiscard]] int size() const noexcept { return static_cast<int>(heard_.size()); }
  [[nodiscard]] mpi_notice const& at(int rank) const noexcept {
    return heard_[static_cast<std::size_t>(rank)];
  }
  [[nodiscard]] bool silent(int rank) const noexcept { return at(rank).ending == mpi_ending::none; }
  [[nodiscard]] static std::string rank_name(int rank) { return "rank " + std::to_string(rank); }

  MPI_Comm comm_;
  int rank_;
  bool any_ = false, has_timed_out_ = false;
  std::vector<mpi_notice> heard_;  // by rank, the own one among them
  std::vector<mpi_notice> told_;   // by rank
  std::int64_t started_ = 0;
  std::vector<MPI_Request> sends_;
};

}  // namespace scape::detail
