// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The 16 bytes after each message of a public collective. They tell every rank, without a
//! further collective, that a peer refused its mask, used another one, or delivered nothing.

#include <cstddef>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/mask/verdict.hpp>
#include <scape/detail/message/message_set.hpp>

namespace scape::detail {

enum class message_status : std::uint8_t { missing, refused, valid };

//! Raises the fault that a peer's status stands for, if any.
SCAPE_HOST_DEVICE inline void expect_valid_status(verdict* outcome, int peer,
                                                  message_status status) noexcept {
  if (status == message_status::valid) return;
  outcome->raise(
      {status == message_status::refused ? fault_kind::peer_refused : fault_kind::undelivered,
       peer});
}
SCAPE_HOST_DEVICE inline message_status status_of(verdict const* outcome) noexcept {
  return outcome->failed ? message_status::refused : message_status::valid;
}

struct trailer {
  std::uint64_t fingerprint;
  std::uint32_t ticket;
  message_status status;
};
inline constexpr std::int64_t trailer_bytes = 16;
static_assert(sizeof(trailer) == trailer_bytes);

//! What this rank's trailers say.
struct signature {
  verdict* outcome;
  std::uint64_t arguments;  //!< a hash of what the host knows of the call
  std::uint32_t ticket;     //!< tells this call from the others of the same rank
  std::int64_t tail;        //!< bytes from a trailer to the end of its block in an all-to-all

  SCAPE_HOST_DEVICE void write(std::byte* at) const noexcept {
    *reinterpret_cast<trailer*>(at) = {outcome->fingerprint + arguments, ticket,
                                       status_of(outcome)};
  }
  SCAPE_HOST_DEVICE static void erase(std::byte* at) noexcept {
    *reinterpret_cast<trailer*>(at) = {0, 0, message_status::missing};
  }
  //! Compares a peer's trailer with it.
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte const* at) const noexcept {
    if (outcome->bad_seal >= 0) return outcome->raise({fault_kind::undelivered, outcome->bad_seal});
    auto const& theirs = *reinterpret_cast<trailer const*>(at);
    expect_valid_status(outcome, peer, theirs.status);
    if (theirs.status == message_status::valid &&
        theirs.fingerprint != outcome->fingerprint + arguments) {
      outcome->raise({fault_kind::peer_differs, peer});
    }
  }
};

//! Before an all-to-all: signs the message to each rank, and erases the trailer of the one from it.
struct sign_exchange {
  signature own;
  int rank;
  std::byte* inbox;
  std::int64_t stride;
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte* at) const noexcept {
    own.write(at);
    if (peer != rank) signature::erase(inbox + (peer < rank ? peer + 1 : peer) * stride - own.tail);
  }
};
struct verify_exchange {
  signature own;
  received_messages received;
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte*) const noexcept {
    own(peer, received.from(peer) + received.bytes - own.tail);
  }
};

//! Before an all-gather in place: signs this rank's message and erases the other trailers.
struct sign_gather {
  signature own;
  int rank;
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte* at) const noexcept {
    peer == rank ? own.write(at) : signature::erase(at);
  }
};

//! In an all-reduce, also checks that a peer's two messages belong to the same call.
struct verify_gather {
  signature own;
  received_messages exchanged;  //!< has no ranks if there was no all-to-all
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte const* at) const noexcept {
    own(peer, at);
    if (exchanged.ranks == 0) return;
    auto const* const first = exchanged.from(peer) + exchanged.bytes - own.tail;
    if (reinterpret_cast<trailer const*>(first)->ticket !=
        reinterpret_cast<trailer const*>(at)->ticket) {
      own.outcome->raise({fault_kind::peer_out_of_order, peer});
    }
  }
};

}  // namespace scape::detail
