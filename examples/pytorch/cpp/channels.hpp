// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The rules for NCCL's channels, for _comm/channels.py.

#include <nanobind/nanobind.h>

#include <chrono>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {

inline void bind_channels(nanobind::module_& m) {
  using nanobind::arg;
  m.attr("NCCL_BATCH_PEERS") = detail::nccl_batch_peers;
  m.attr("NCCL_LEAST_CHANNELS") = detail::nccl_least_channels;
  m.attr("NCCL_MOST_CHANNELS") = detail::nccl_most_channels;
  m.def(
      "batches_are_slow",
      [](int ranks, int per_machine, double seconds, bool is_delayed) {
        std::chrono::duration<double> const round_trip(seconds);
        return detail::batches_are_slow(ranks, per_machine, round_trip, is_delayed);
      },
      arg("ranks"), arg("per_machine"), arg("round_trip"), arg("is_delayed"));
  m.def("one_trip_channels_on", &detail::one_trip_channels_on, arg("version"), arg("ranks"),
        arg("per_machine"));
  m.def("allowed_channels", &detail::allowed_channels, arg("channels"), arg("max_ctas"));
  m.def("has_channels", &detail::has_channels, arg("channels"), arg("min_ctas"));
  m.def("min_ctas_for", &detail::min_ctas_for, arg("channels"));
}

}  // namespace scape::pytorch
