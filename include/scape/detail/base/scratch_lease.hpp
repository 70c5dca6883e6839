// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Catches two operations in flight that were given the same scratch memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include <scape/detail/base/overlap.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Marks scratch memory as in use from the start of a collective to its wait().
class scratch_lease {
 public:
  //! Throws argument_error if a collective in flight is using any part of `scratch`.
  SCAPE_NOINLINE static void expect_free(caller who, std::span<std::byte> scratch) {
    auto& all = leases();
    std::lock_guard const lock(all.mutex);
    named_buffer const wanted("", scratch);
    expect(std::none_of(all.buffers.begin(), all.buffers.end(),
                        [&](auto const& b) { return b.overlaps(wanted); }),
           who,
           "the scratch memory is in use by a collective that has not been waited for; give each "
           "collective in flight scratch memory of its own");
  }

  scratch_lease(caller who, std::span<std::byte> scratch) {
    expect_free(who, scratch);
    auto& all = leases();
    std::lock_guard const lock(all.mutex);
    all.buffers.emplace_back("", scratch);
    held_.reset(scratch.data());
  }
  [[nodiscard]] bool held() const noexcept { return held_ != nullptr; }
  void release() noexcept { held_.reset(); }

 private:
  struct registry {
    std::mutex mutex;
    std::vector<named_buffer> buffers;
    registry() { buffers.reserve(1024); }
  };
  //! Returns the process-wide list of scratch buffers in use. The list is never destroyed, because
  //! a handle in a static object may still need it at exit.
  static registry& leases() {
    static auto* const all = new registry;
    return *all;
  }
  struct unregister {
    void operator()(std::byte* begin) const noexcept {
      auto& all = leases();
      std::lock_guard const lock(all.mutex);
      std::erase_if(all.buffers, [&](auto const& b) {
        return b.begin == reinterpret_cast<std::uintptr_t>(begin);
      });
    }
  };
  std::unique_ptr<std::byte, unregister> held_;
};

}  // namespace scape::detail
