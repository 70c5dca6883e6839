// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A seal is a checksum which shows that a message is what its sender wrote for this collective.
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
  unsigned long long checksum;  //!< has this type because CUDA's atomicAdd requires it
  //! The receiver sets this to nonzero if the checksum matched, for its later kernels to read.
  std::uint64_t intact;
};

struct sealed_message {
  std::byte const* data;
  std::int64_t bytes;
  seal* proof;
  int sender;

  //! Describes a message whose seal (checksum) is in the last bytes of `block`. The seal must be
  //! aligned.
  [[nodiscard]] static sealed_message in_block(std::span<std::byte> block, int from) noexcept {
    auto const payload = std::ssize(block) - std::int64_t{sizeof(seal)};
    return {block.data(), payload, reinterpret_cast<seal*>(block.data() + payload), from};
  }
};

//! The flags in device memory that are set when a message fails its checksum, in addition to the
//! communicator's failure flag. Any of the pointers may be null.
struct seal_alarm {
  //! While this flag is set, this rank sends invalid checksums on purpose. That propagates a
  //! failure between the intra-node and inter-node levels of a hierarchy.
  bool* broken = nullptr;
  bool* also[2] = {};
  int* sender = nullptr;  //!< receives the rank whose message was corrupt
};

//! The parameters that all message checksums (seals) of one collective share.
struct seal_key {
  int* failure = nullptr;  //!< the communicator's failure flag; null if messages have no checksums
  std::uint64_t number = 0;  //!< the collective's sequence number on its communicator
  //! The replay counter of the CUDA graph that captured the collective, if any.
  int const* replays = nullptr;
  seal_alarm alarm = {};
};

//! Copies word i of the all-gathered masks, but writes 0 if its sender's checksum failed. A mask of
//! zero words selects nothing, whether or not it is encoded.
struct copy_intact_masks {
  mask_word const* blocks;
  //! The words in one rank's mask, and the words from one rank's block to the next.
  std::int64_t words, stride;
  //! The checksums by rank, used if stride == words leaves no room for them in the blocks.
  seal const* apart;
  mask_word* to;  //!< the destination, which may be `blocks` itself if stride == words

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto const rank = i / words;
    auto const* const block = blocks + rank * stride;
    auto const* const proof =
        stride > words ? reinterpret_cast<seal const*>(block + words) : apart + rank;
    to[i] = proof->intact != 0 ? block[i - rank * words] : 0;
  }
};

}  // namespace scape::detail
