// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides how many channels an NCCL communicator gets; routes.hpp explains what they are for. This
//! header needs no NCCL, so that the Python package can bind it.

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstdlib>

#include <scape/detail/comm/routes.hpp>

namespace scape::detail {

//! Returns the round trips that a tiny all-reduce between `machines` takes. NCCL reduces up a
//! binary tree of machines, and broadcasts down again.
[[nodiscard]] constexpr int all_reduce_round_trips(int machines) noexcept {
  // NOLINTNEXTLINE(readability-redundant-casting): in GCC 12, bit_width has the argument's type
  return machines <= 2 ? 1 : static_cast<int>(std::bit_width(static_cast<unsigned>(machines - 1)));
}

//! Whether further channels are worth the multiprocessors that their kernels hold. They are if the
//! batches of NCCL's default channels would add 10 ms to the four collectives of a step.
//!
//! A delayed step's collectives run beside the model, which hides their latency and competes for
//! those multiprocessors. The step's length is not known yet, so a delay is taken to hide 100 ms.
[[nodiscard]] constexpr bool batches_are_slow(int ranks, int per_machine,
                                              std::chrono::duration<double, std::micro> round_trip,
                                              bool is_delayed) noexcept {
  auto const further = nccl_batches(ranks, per_machine, nccl_least_channels) - 1;
  auto const tolerated = std::chrono::milliseconds(is_delayed ? 100 : 10);
  return further > 0 && 4 * further * round_trip / 2 >= tolerated;
}

//! Returns one_trip_channels(), adjusted for the NCCL with this version code, such as 22809.
[[nodiscard]] constexpr int one_trip_channels_on(int version, int ranks, int per_machine) noexcept {
  auto const channels = one_trip_channels(ranks, per_machine);
  // With at most two ranks per channel, NCCL 2.28 spreads a message of over 128 KiB onto a second
  // peer's channel, so it needs twice as many channels.
  bool const spreads =
      channels > nccl_least_channels && ranks <= 2 * channels && version / 100 == 228;
  return std::min(spreads ? 2 * channels : channels, nccl_most_channels);
}

//! Returns the smallest minCTAs that yields `channels` point-to-point channels. NCCL rounds their
//! number up to a power of two, but does not round the number of collective channels. Those have
//! large buffers, so the smallest value saves memory.
[[nodiscard]] constexpr int min_ctas_for(int channels) noexcept { return channels / 2 + 1; }

[[nodiscard]] inline int channel_variable(char const* name, int otherwise) {
  char const* const text = std::getenv(name);
  auto const value = text == nullptr ? 0 : std::strtol(text, nullptr, 0);
  return value > 0 ? static_cast<int>(std::min<long>(value, nccl_most_channels)) : otherwise;
}

//! Caps `channels` at the user's limits, and rounds down to a power of two. scape must apply the
//! cap itself, because its minCTAs would override NCCL_MAX_NCHANNELS.
[[nodiscard]] inline int allowed_channels(int channels, int max_ctas = 0) {
  if (max_ctas > 0) channels = std::min(channels, max_ctas);
  for (auto const* name : {"NCCL_MAX_CTAS", "NCCL_MAX_NCHANNELS", "NCCL_MAX_P2P_NCHANNELS"})
    channels = std::min(channels, channel_variable(name, channels));
  return static_cast<int>(std::bit_floor(static_cast<unsigned>(channels)));
}

//! Whether NCCL's default, `min_ctas` or the environment ensures that many channels.
[[nodiscard]] inline bool has_channels(int channels, int min_ctas = 0) {
  for (auto const* name : {"NCCL_MIN_CTAS", "NCCL_MIN_NCHANNELS", "NCCL_MIN_P2P_NCHANNELS"})
    min_ctas = std::max(min_ctas, channel_variable(name, 0));
  return channels <= nccl_least_channels || min_ctas >= min_ctas_for(channels);
}

}  // namespace scape::detail
