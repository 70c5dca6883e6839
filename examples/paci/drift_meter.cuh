// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Measures a stage's drift on the device, in stream order and independently of stage_schedule.
//! The host runs ahead of the device and does not know which steps were skipped.

#include <cstddef>
#include <cstdint>

#include "paci/launch.cuh"

namespace paci {

struct drift_record {
  std::int64_t version;  //!< steps applied
  std::int64_t max_drift;
};

static __global__ void note_forward(drift_record const* record, std::int64_t* forward_version) {
  *forward_version = record->version;
}
static __global__ void note_backward(drift_record* record, std::int64_t const* forward_version) {
  auto const drift = record->version - *forward_version;
  if (drift > record->max_drift) record->max_drift = drift;
}
static __global__ void note_step(drift_record* record, double const* nonfinite) {
  if (*nonfinite == 0) ++record->version;
}

//! Call each member when the pass or step has been enqueued on `stream`.
class drift_meter {
 public:
  drift_meter(std::int64_t slots, cudaStream_t stream)
      : record_(1), versions_(static_cast<std::size_t>(slots)), stream_(stream) {}

  void forward(std::size_t slot) {
    launch(note_forward, 1, stream_, record_.data().get(), versions_.data().get() + slot);
  }
  void backward(std::size_t slot) {
    launch(note_backward, 1, stream_, record_.data().get(), versions_.data().get() + slot);
  }
  //! `nonfinite` is the optimizer's sums().nonfinite.
  void step(double const* nonfinite) {
    launch(note_step, 1, stream_, record_.data().get(), nonfinite);
  }

  //! Synchronize the stream first.
  [[nodiscard]] drift_record result() const { return support::to_host(record_).front(); }

 private:
  thrust::device_vector<drift_record> record_;
  thrust::device_vector<std::int64_t> versions_;  // at the forward pass, by slot
  cudaStream_t stream_;
};

}  // namespace paci
