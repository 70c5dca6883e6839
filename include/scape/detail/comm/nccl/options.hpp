// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The options of an NCCL communicator.

#include <nccl.h>

#include <chrono>
#include <optional>

namespace scape {

struct nccl_options {
  //! How long a rank waits without progress. The clock restarts whenever the device reaches another
  //! operation of the communicator, so this must exceed the longest gap between two operations.
  //! Operations replayed from a CUDA graph do not restart it.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
  //! The timeout for creating the communicator, for NCCL's lazy connections, and for the first
  //! operation of each kind. By default it is 10 minutes, or `deadline` if that is under 60 seconds
  //! or over 10 minutes.
  std::optional<std::chrono::milliseconds> startup_deadline = std::nullopt;
  //! Whether the constructor runs a tiny all-to-all and all-gather and waits for them, so that NCCL
  //! allocates its connections then and not in the first step. Equal on all ranks. By default it
  //! does, except in nccl_communicator_ref, whose constructor this makes collective.
  std::optional<bool> preconnect = std::nullopt;
  //! NCCL's settings for a communicator that scape creates or splits off, such as `maxCTAs`,
  //! `netName` and `trafficClass`. Start from NCCL_CONFIG_INITIALIZER and leave `blocking` unset.
  //! Beyond 8 ranks scape chooses `minCTAs` unless it is set: see docs/cpp/cuda.md.
  //! Its strings must outlive the communicator. Constructors throw argument_error if the
  //! communicator is adopted, and nccl_error if a field is set that the loaded NCCL lacks.
  std::optional<ncclConfig_t> config = std::nullopt;
  //! Whether an all-gather of more than 256 KiB uses NCCL's ring, which crosses each link once but
  //! takes a trip per machine. Otherwise each rank sends to all peers, in one trip. Equal on all
  //! ranks. By default the ring is used if two ranks share a machine, which `preconnect` or an
  //! optimizer's first step finds out. Set it to true if several machines share one slow link.
  std::optional<bool> ring_all_gather = std::nullopt;
};

}  // namespace scape
