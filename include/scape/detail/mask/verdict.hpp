// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Whether a call may write its outputs. It lives in scratch memory, so that a device decides
//! without the host.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/error.hpp>

namespace scape::detail {

struct verdict {
  caller who = "";
  fault_flag* flag = nullptr;          //!< CUDA: where the first fault is published
  unsigned long long fingerprint = 0;  //!< of the mask; the type that atomicAdd takes
  fault first = {};
  int faults = 0;
  int bad_seal = -1;              //!< a rank whose message had one
  bool refused = false;           //!< this rank's mask is wrong: nothing is sent
  bool failed = false;            //!< that, or a peer's fault: no output is written
  bool nothing_to_return = true;  //!< false if sent values go back into the residual

  //! Several threads of a kernel may call this; one of them records its fault.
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

//! The bits of word w that a mask may have, in a shard of `length` elements.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE mask_word allowed_bits(mask_word const* trained,
                                                             std::int64_t w,
                                                             std::int64_t length) noexcept {
  if (trained != nullptr) return trained[w];
  return w < length / mask_word_bits ? ~mask_word{0} : lanes_of(w, 0, length);
}

}  // namespace scape::detail
