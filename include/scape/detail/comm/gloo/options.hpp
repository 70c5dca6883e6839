// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The options of a Gloo communicator.

#include <chrono>

namespace scape {

struct gloo_options {
  //! How long a rank waits for the others to do their part of an operation, transfer included.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
  //! How long the constructor waits for the other ranks to come. Survivors may notice a loss a
  //! whole `deadline` apart, so for a regroup it must be the longer one.
  std::chrono::milliseconds startup_deadline = std::chrono::minutes(10);
  //! The number of TCP connections to each peer, at most 64 and equal on all ranks. With 0, a peer
  //! within a round trip of 1 ms gets one, and a distant peer as many as raise the measured rate.
  int connections = 0;
};

}  // namespace scape
