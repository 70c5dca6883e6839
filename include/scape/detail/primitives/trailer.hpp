// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A trailer is the 16 bytes after each message of a public collective. It lets the receiver
//! detect, without another collective, that the sender found its own mask invalid, used a different
//! mask, or delivered nothing.

#include <cstddef>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/verdict.hpp>

namespace scape::detail {

enum class message_status : std::uint8_t { missing, refused, valid };

struct trailer {
  std::uint64_t fingerprint;
  std::uint32_t ticket;
  message_status status;
};
inline constexpr std::int64_t trailer_bytes = 16;
static_assert(sizeof(trailer) == trailer_bytes);

//! The contents of the trailers that this rank appends to its messages in one collective call.
struct signature {
  verdict* outcome;
  //! A hash of the collective's kind, mode, wire format and shard boundaries.
  std::uint64_t arguments;
  //! A serial number that distinguishes this call from the rank's other calls.
  std::uint32_t ticket;
  std::int64_t tail;  //!< bytes from a trailer to the end of its block in an all-to-all

  SCAPE_HOST_DEVICE void write(std::byte* at) const noexcept {
    *reinterpret_cast<trailer*>(at) = {
        outcome->fingerprint + arguments, ticket,
        outcome->failed ? message_status::refused : message_status::valid};
  }
  SCAPE_HOST_DEVICE static void erase(std::byte* at) noexcept {
    *reinterpret_cast<trailer*>(at) = {0, 0, message_status::missing};
  }
  //! Checks the peer's trailer at `at` against this signature, and records a fault on a mismatch.
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte const* at) const noexcept {
    if (outcome->bad_seal >= 0) return outcome->raise({fault_kind::undelivered, outcome->bad_seal});
    auto const& theirs = *reinterpret_cast<trailer const*>(at);
    if (theirs.status != message_status::valid) {
      bool const refused = theirs.status == message_status::refused;
      outcome->raise({refused ? fault_kind::peer_refused : fault_kind::undelivered, peer});
    } else if (theirs.fingerprint != outcome->fingerprint + arguments) {
      outcome->raise({fault_kind::peer_differs, peer});
    }
  }
};

//! Runs before an all-to-all. Writes the trailer of each outgoing message, and clears the trailers
//! in the receive buffer so that a message which never arrives is detected.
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

//! Runs before an in-place all-gather. Writes the trailer of this rank's message, and clears the
//! peers' trailers so that a message which never arrives is detected.
struct sign_gather {
  signature own;
  int rank;
  SCAPE_HOST_DEVICE void operator()(int peer, std::byte* at) const noexcept {
    peer == rank ? own.write(at) : signature::erase(at);
  }
};

//! Checks a peer's trailer after an all-gather. In an all-reduce, it also checks that the peer's
//! all-to-all and all-gather messages belong to the same call.
struct verify_gather {
  signature own;
  //! The messages of the preceding all-to-all; `ranks` is 0 if there was none.
  received_messages exchanged;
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
