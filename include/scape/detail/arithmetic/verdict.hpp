// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A verdict records whether a collective has passed validation and may write its outputs. It lives
//! in scratch memory, so that kernels can act on it without synchronizing with the host.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/error.hpp>

namespace scape::detail {

struct verdict {
  caller who = "";
  fault_flag* flag = nullptr;  //!< on CUDA, the flag that reports the first fault to the host
  unsigned long long fingerprint = 0;  //!< a hash of the mask, in the type that atomicAdd requires
  fault first = {};
  int faults = 0;
  int bad_seal = -1;              //!< a rank whose message failed its checksum, or -1
  bool refused = false;           //!< this rank's own mask is invalid, so it sends no values
  bool failed = false;            //!< this rank or a peer has a fault, so no output is written
  bool nothing_to_return = true;  //!< false if the sent values must be added back to the residual

  //! Records a fault, unless one is already recorded. A kernel's threads may call this
  //! concurrently.
  SCAPE_HOST_DEVICE void raise(fault const& f) noexcept {
#if defined(__CUDA_ARCH__)
    if (atomicAdd(&faults, 1) != 0) return;
    if (f.kind != fault_kind::earlier && *static_cast<int volatile*>(&flag->raised) == 0) {
      flag->what = f;
      flag->who = who;
      __threadfence_system();
      *static_cast<int volatile*>(&flag->raised) = 1;
    }
#else
    if (faults++ != 0) return;
#endif
    first = f;
    failed = true;
    refused = f.kind == fault_kind::bit_count || f.kind == fault_kind::stray_bit ||
              f.kind == fault_kind::earlier;
    nothing_to_return = refused;
  }
};

//! Returns the bits that a valid mask may set in word w: those of elements that lie within the
//! shard's `length` and are not frozen.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE mask_word allowed_bits(mask_word const* trained,
                                                             std::int64_t w,
                                                             std::int64_t length) noexcept {
  if (trained != nullptr) return trained[w];
  return w < length / mask_word_bits ? ~mask_word{0} : lanes_of(w, 0, length);
}

}  // namespace scape::detail
