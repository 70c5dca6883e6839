// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One operation in flight over MPI: a message to and from every peer.
//!
//! MPI's own nonblocking collectives would bring the same bytes, but on lengths that differ they
//! end the program (Open MPI, by MPI_COMM_WORLD's error handler) or say nothing (MPICH), and they
//! cannot be taken back.
//!
//! A message's tag is a hash of all that its two ranks must agree on, as long as MPI's tags allow
//! (18 bits or more in usual ones): what disagrees does not meet, and whoever waits for it finds
//! the other message at the deadline. What agrees meets in the right order even if tags collide,
//! since MPI keeps the order of equal ones. That holds within an mpi_channel, and channels share no
//! tags.

#include <mpi.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/typed_call.hpp>

namespace scape::detail {

//! The most bytes of one call of MPI; more go in pieces. Equal on all ranks; tests make it small.
inline std::size_t mpi_piece_bytes = std::numeric_limits<int>::max();

//! Where messages go. The communicator may be shared with its owner's messages, which have lower
//! tags; MPI guarantees those up to 32767.
struct mpi_wire {
  static constexpr int notice_tag = 16384, unused_tag = 16385, release_tag = 16386;
  static constexpr int first_tag = 16387;

  MPI_Comm comm = MPI_COMM_NULL;
  int largest_tag = 32767;
  std::int64_t count_limit = std::numeric_limits<int>::max();  //!< elements per call of MPI
  bool long_links = false;                                     //!< equal on all ranks

  //! Above its eager limit, 64 KiB with the header for Open MPI over TCP, MPI asks the receiver
  //! before it sends. On long links, pieces below that limit save the round trip. A late receiver's
  //! MPI buffers them, so the longest messages stay whole; a round trip matters least to these.
  static constexpr std::size_t eager_piece = std::size_t{63} << 10;
  static constexpr std::size_t longest_eager = std::size_t{64} << 20;

  [[nodiscard]] bool splits(std::size_t bytes) const noexcept {
    return long_links && bytes > eager_piece && bytes <= longest_eager;
  }
};

//! Sequences of messages that sender and receiver post in the same order.
enum class mpi_channel { collective, second_round, point_to_point };

//! Describes one send or receive that was posted to MPI.
struct mpi_piece {
  MPI_Request request = MPI_REQUEST_NULL;
  int peer = 0;
  std::span<std::byte const> data;
  bool sends = false;
};

//! Serves one operation after the other and keeps its memory for the next.
class mpi_operation {
 public:
  collective_name name;
  std::int64_t number = 0;              //!< among the collectives, or the messages of its direction
  int code = MPI_SUCCESS;               //!< of the call of MPI that failed
  std::optional<call_signature> typed;  //!< of a typed operation
  bool has_follow_up = false;  //!< a reduction or a second round is due once its messages arrive

  [[nodiscard]] bool is_message() const noexcept { return typed && typed->is_message(); }

  //! Followed by `post` for every peer, once in each direction.
  void begin(collective_name const& what) noexcept {
    name = what;
    code = MPI_SUCCESS;
    typed.reset();
    fingerprint_ = 0;
    begin_round(mpi_channel::collective);
  }

  //! After `begin`, for a typed operation: its tags also cover types, operator, root and counts.
  void set_type(typed_call const& call) noexcept {
    typed = call;
    xxh64 hash;
    hash.add(std::as_bytes(std::span(call.element)));
    hash.add(std::as_bytes(std::span(call.op)));
    hash.add(std::as_bytes(call.counts));
    hash.add(static_cast<std::uint64_t>(call.total));
    hash.add(static_cast<std::uint64_t>(call.is_message() ? -1 : call.root));
    fingerprint_ = hash.value();
    if (call.is_message()) channel_ = mpi_channel::point_to_point;
  }

  //! Forgets the messages posted so far, which have all arrived.
  void begin_round(mpi_channel channel) noexcept {
    channel_ = channel;
    pieces_.clear();
    done_ = 0;
  }

  //! Sends the data to a peer, or receives it from there. Nothing goes as an empty piece, so that
  //! no rank completes an operation that a peer never starts.
  template <class Byte>
  void post(mpi_wire const& wire, std::span<Byte> data, int peer) {
    int const tag = tag_of(wire, is_message() ? "message" : name.operation, data.size());
    auto const limit =
        static_cast<std::size_t>(wire.count_limit * (typed ? typed->element_size : 1));
    bool const eager = wire.splits(data.size());
    do {
      // The short piece goes first, so that length_of() can infer the message's length.
      auto const most = eager ? (data.size() - 1) % mpi_wire::eager_piece + 1 : data.size();
      auto const part = data.first(std::min({most, limit, mpi_piece_bytes}));
      int const n = static_cast<int>(part.size());
      auto* const request =
          &pieces_.emplace_back(mpi_piece{MPI_REQUEST_NULL, peer, part, std::is_const_v<Byte>})
               .request;
      int result = MPI_SUCCESS;
      if constexpr (std::is_const_v<Byte>) {
        // A point-to-point send completes only once its receive has started.
        result = (is_message() ? MPI_Issend : MPI_Isend)(part.data(), n, MPI_BYTE, peer, tag,
                                                         wire.comm, request);
      } else {
        result = MPI_Irecv(part.data(), n, MPI_BYTE, peer, tag, wire.comm, request);
      }
      if (result != MPI_SUCCESS) code = result;
      data = data.subspan(part.size());
    } while (!data.empty());
  }

  //! Never waits.
  [[nodiscard]] bool complete() noexcept {
    while (code == MPI_SUCCESS && done_ < pieces_.size() && arrived(pieces_[done_])) ++done_;
    return done_ == pieces_.size();
  }

  //! The ranks that have not done their part, in order.
  [[nodiscard]] std::vector<int> missing() {
    std::vector<int> ranks;
    for (auto& part : pieces_) {
      if (!arrived(part)) ranks.push_back(part.peer);
    }
    std::ranges::sort(ranks);
    ranks.erase(std::unique(ranks.begin(), ranks.end()), ranks.end());
    return ranks;
  }

  //! What this rank and a missing peer started in the same place. "" if the peer's message is not
  //! there, or was split by count_limit.
  [[nodiscard]] std::string disagreement(mpi_wire const& wire, int rank, int peer) const {
    if (typed) return {};  // the roll call names both calls
    int here = 0;
    MPI_Status status;
    MPI_Iprobe(peer, MPI_ANY_TAG, wire.comm, &here, &status);
    if (here == 0) return {};
    std::int64_t expected = 0;
    for (auto const& part : pieces_) {
      if (part.peer == peer && !part.sends) expected += std::ssize(part.data);
    }
    for (std::string const other : {"all_gather", "exchange"}) {
      auto const sent = length_of(wire, other, status);
      if (!sent) continue;
      auto const mine = "rank " + std::to_string(rank), theirs = "rank " + std::to_string(peer);
      return mine + " started " + std::string(name.operation) + " of " + std::to_string(expected) +
             " bytes from " + theirs + ", " + theirs + " " + other + " of " +
             std::to_string(*sent) + " bytes to " + mine + " as operation " +
             std::to_string(number) +
             "; every rank must start the same operations in the same order";
    }
    return {};
  }

  //! Gives an incomplete operation up, and cancels the receives that no message has come for. Its
  //! requests move to `unfinished`, whose owner must complete them.
  void withdraw(std::vector<mpi_piece>& unfinished) {
    code = MPI_ERR_PENDING;
    for (auto& part : pieces_) {
      if (part.request == MPI_REQUEST_NULL) continue;
      if (!part.sends) MPI_Cancel(&part.request);
      unfinished.push_back(part);
      part.request = MPI_REQUEST_NULL;
    }
  }

 private:
  //! One by one: MPI_Testall reports errors to MPI_COMM_WORLD's handler in some MPIs.
  [[nodiscard]] bool arrived(mpi_piece& part) noexcept {
    int here = 0;
    int const result = MPI_Test(&part.request, &here, MPI_STATUS_IGNORE);
    if (result != MPI_SUCCESS) code = result;
    return result == MPI_SUCCESS && here != 0;
  }

  //! The bytes of the message with this first piece, if it is of `operation` with this number.
  [[nodiscard]] std::optional<std::size_t> length_of(mpi_wire const& wire,
                                                     std::string_view operation,
                                                     MPI_Status const& first) const noexcept {
    int count = 0;
    MPI_Get_count(&first, MPI_BYTE, &count);
    auto bytes = static_cast<std::size_t>(count);
    while (first.MPI_TAG != tag_of(wire, operation, bytes)) {
      bytes += mpi_wire::eager_piece;
      if (!wire.splits(bytes)) return std::nullopt;
    }
    return bytes;
  }

  [[nodiscard]] int tag_of(mpi_wire const& wire, std::string_view operation,
                           std::size_t bytes) const noexcept {
    xxh64 hash;
    hash.add(std::as_bytes(std::span(operation)));
    hash.add(static_cast<std::uint64_t>(number));
    hash.add(bytes ^ fingerprint_ ^ static_cast<std::uint64_t>(wire.count_limit) << 32);
    constexpr int channels = 3;
    int const tags = (wire.largest_tag - mpi_wire::first_tag + 1) / channels;
    return mpi_wire::first_tag + static_cast<int>(channel_) * tags +
           static_cast<int>(hash.value() % static_cast<std::uint64_t>(tags));
  }

  mpi_channel channel_ = mpi_channel::collective;
  std::uint64_t fingerprint_ = 0;
  std::vector<mpi_piece> pieces_;
  std::size_t done_ = 0;  // those before this one have arrived
};

//! "all_gather of 12 bytes (operation 3)".
inline std::string describe(mpi_operation const& operation) {
  return (operation.typed ? describe(*operation.typed) : describe(operation.name)) +
         (operation.is_message() ? " (message " : " (operation ") +
         std::to_string(operation.number) + ")";
}

//! Describes the call that peers must start to complete this operation of rank `rank`.
inline std::string describe_awaited(mpi_operation const& operation, int rank) {
  if (!operation.is_message()) return describe(operation);
  return describe(operation.typed->other_side(rank)) + " (message " +
         std::to_string(operation.number) + ")";
}

}  // namespace scape::detail
