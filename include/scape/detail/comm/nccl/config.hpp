// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Builds the ncclConfig_t of a new communicator. NCCL silently ignores fields that are newer than
//! the loaded library, so setting such a field is an error here.

#include <nccl.h>

#include <string>

#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape::detail {

inline void expect_known_fields(caller who, [[maybe_unused]] ncclConfig_t const& config) {
  [[maybe_unused]] auto const need = [&](int version, char const* field, bool set) {
    if (set) expect_nccl_version(who, version, std::string("ncclConfig_t::") + field);
  };
  [[maybe_unused]] constexpr int unset = NCCL_CONFIG_UNDEF_INT;
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 26, 0)
  need(NCCL_VERSION(2, 26, 0), "trafficClass", config.trafficClass != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 27, 0)
  need(NCCL_VERSION(2, 27, 0), "commName", config.commName != nullptr);
  need(NCCL_VERSION(2, 27, 0), "collnetEnable", config.collnetEnable != unset);
  need(NCCL_VERSION(2, 27, 0), "CTAPolicy", config.CTAPolicy != unset);
  need(NCCL_VERSION(2, 27, 0), "shrinkShare", config.shrinkShare != unset);
  need(NCCL_VERSION(2, 27, 0), "nvlsCTAs", config.nvlsCTAs != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 28, 0)
  need(NCCL_VERSION(2, 28, 0), "nChannelsPerNetPeer", config.nChannelsPerNetPeer != unset);
  need(NCCL_VERSION(2, 28, 0), "nvlinkCentricSched", config.nvlinkCentricSched != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 29, 0)
  need(NCCL_VERSION(2, 29, 0), "graphUsageMode", config.graphUsageMode != unset);
  need(NCCL_VERSION(2, 29, 0), "numRmaCtx", config.numRmaCtx != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 30, 0)
  need(NCCL_VERSION(2, 30, 0), "maxP2pPeers", config.maxP2pPeers != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 30, 7)
  need(NCCL_VERSION(2, 30, 5), "graphStreamOrdering", config.graphStreamOrdering != unset);
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 31, 0)
  // This nccl.h may have fields that scape does not know, so require a library that is as new.
  expect_nccl_version(who, NCCL_VERSION(NCCL_MAJOR, NCCL_MINOR, 0), "this nccl.h's ncclConfig_t");
#endif
}

//! Returns the validated options.config, or NCCL's defaults. The result is non-blocking if the
//! loaded NCCL version allows that.
inline ncclConfig_t checked_config(caller who, nccl_options const& options) {
  ncclConfig_t const defaults = NCCL_CONFIG_INITIALIZER;
  auto config = options.config.value_or(defaults);
  expect(config.magic == defaults.magic && config.size == defaults.size, who,
         "nccl_options::config was not initialized with NCCL_CONFIG_INITIALIZER");
  int const blocking = nccl_version() < nccl_nonblocking_version ? 1 : 0;
  if (config.blocking != defaults.blocking) {
    expect_equal(who, "ncclConfig_t::blocking", config.blocking, blocking,
                 "leave it unset, or create the communicator with NCCL and adopt it");
  }
  config.blocking = blocking;
  if (options.config) expect_known_fields(who, config);
  return config;
}

}  // namespace scape::detail
