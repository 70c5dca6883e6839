// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A seal proves that a message is the one that its sender wrote for this collective.
//!
//! Once a rank aborts, its NCCL kernels stop waiting and copying, but still tell their peers that
//! data is ready. The peers then receive old contents of NCCL's buffers, anywhere in a message and
//! without an error, in rings and in direct sends alike. Only an end-to-end checksum finds that. It
//! covers a sequence number too, because the old contents may be a whole earlier message.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>

namespace scape::detail {

struct seal {
  unsigned long long checksum;  //!< the type that atomicAdd takes
  std::uint64_t intact;         //!< the receiver's verdict, for its later kernels
};

struct sealed_message {
  std::byte const* data;
  std::int64_t bytes;
  seal* proof;
  int sender;

  //! A block that ends in its seal, which must be aligned.
  [[nodiscard]] static sealed_message in_block(std::span<std::byte> block, int from) noexcept {
    auto const payload = std::ssize(block) - std::int64_t{sizeof(seal)};
    return {block.data(), payload, reinterpret_cast<seal*>(block.data() + payload), from};
  }
};

//! What a bad seal sets in device memory, besides the communicator's failure flag. All may be null.
struct seal_alarm {
  //! While it is set, this rank's own seals are bad too. That carries a failure from one level of a
  //! hierarchy to the other.
  bool* broken = nullptr;
  bool* also[2] = {};
  int* sender = nullptr;  //!< gets the rank of a bad message
};

//! What all seals of one collective share.
struct seal_key {
  int* failure = nullptr;        //!< the communicator's flag; null if nothing is sealed
  std::uint64_t number = 0;      //!< of the collective on its communicator
  int const* replays = nullptr;  //!< of the graph that holds the collective, if one does
  seal_alarm alarm = {};
};

//! Copies word i of the ranks' masks, or 0 after a bad seal: no bits, encoded or not.
struct copy_intact_masks {
  mask_word const* blocks;
  std::int64_t words, stride;  //!< of a mask, and of its block
  seal const* apart;           //!< by rank, if the two are equal
  mask_word* to;               //!< may then be `blocks`

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto const rank = i / words;
    auto const* const block = blocks + rank * stride;
    auto const* const proof =
        stride > words ? reinterpret_cast<seal const*>(block + words) : apart + rank;
    to[i] = proof->intact != 0 ? block[i - rank * words] : 0;
  }
};

}  // namespace scape::detail
