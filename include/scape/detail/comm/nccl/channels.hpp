// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! On a high-latency link, gives an NCCL communicator enough channels for an all-to-all to cost a
//! single one-way latency; see routes.hpp. channel_count.hpp has the rules.

#include <nccl.h>

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <optional>
#include <span>
#include <string>

#include <scape/detail/base/warning.hpp>
#include <scape/detail/comm/channel_count.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/nccl/survey.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Returns the channels that an all-to-all needs to cost a single one-way latency.
[[nodiscard]] inline int needed_channels(int ranks, int per_machine) {
  return one_trip_channels_on(nccl_version(), ranks, per_machine);
}

//! Returns the largest number that divides every machine's ranks, given each rank's machine.
[[nodiscard]] inline int ranks_per_machine(std::span<std::uint64_t const> machines) {
  std::map<std::uint64_t, int> ranks_on;
  for (auto const machine : machines) ++ranks_on[machine];
  int divisor = 0;
  for (auto const& entry : ranks_on) divisor = std::gcd(divisor, entry.second);
  return divisor;
}

//! Returns the channels for the surveyed ranks, which are NCCL's default on a low-latency link.
[[nodiscard]] inline int needed_channels(rank_survey const& found, bool is_delayed = false) {
  auto const ranks = static_cast<int>(found.machines.size());
  auto const per_machine = ranks_per_machine(found.machines);
  if (!batches_are_slow(ranks, per_machine, found.round_trip, is_delayed))
    return nccl_least_channels;
  return needed_channels(ranks, per_machine);
}

//! Raises minCTAs to give the `needed` channels, unless the user has set it.
[[nodiscard]] inline ncclConfig_t with_channels(ncclConfig_t config, int needed) {
  auto const channels = allowed_channels(needed, config.maxCTAs);
  if (channels <= nccl_least_channels || config.minCTAs != NCCL_CONFIG_UNDEF_INT) return config;
  config.minCTAs = min_ctas_for(channels);
  // NCCL refuses a minimum without a maximum.
  if (config.maxCTAs == NCCL_CONFIG_UNDEF_INT) config.maxCTAs = nccl_most_channels;
  return config;
}

//! For its lifetime, this object records the config that a communicator had before with_channels()
//! raised minCTAs. A split starts from that original config, because an intra-node communicator
//! that inherited the whole job's channels would waste gigabytes.
class requested_config {
 public:
  requested_config(ncclComm_t comm, ncclConfig_t const& config) : comm_(comm) {
    std::lock_guard const lock(table_->mutex);
    table_->configs.insert_or_assign(comm, config);
  }
  requested_config(requested_config const&) = delete;
  requested_config& operator=(requested_config const&) = delete;
  ~requested_config() {
    std::lock_guard const lock(table_->mutex);
    table_->configs.erase(comm_);
  }

  [[nodiscard]] static std::optional<ncclConfig_t> of(ncclComm_t comm) {
    auto const all = shared_table();
    std::lock_guard const lock(all->mutex);
    auto const found = all->configs.find(comm);
    if (found == all->configs.end()) return std::nullopt;
    return found->second;
  }

 private:
  struct table {
    std::mutex mutex;
    std::map<ncclComm_t, ncclConfig_t> configs;
  };
  //! Returns the process-wide table. Ownership is shared, because a static communicator may outlive
  //! this function's static variable.
  static std::shared_ptr<table> shared_table() {
    static auto const instance = std::make_shared<table>();
    return instance;
  }

  std::shared_ptr<table> table_ = shared_table();
  ncclComm_t comm_;
};

//! Warns that the communicator may have too few channels; NCCL offers no way to query their number.
//! Only rank 0 warns, once per process, and not if scape chose the channels or the environment asks
//! for enough.
inline void advise_on_channels(caller who, ncclComm_t comm,
                               std::span<std::uint64_t const> machines) {
  auto const ranks = static_cast<int>(machines.size());
  auto const channels = allowed_channels(needed_channels(ranks, ranks_per_machine(machines)));
  if (who.rank != 0 || has_channels(channels) || requested_config::of(comm)) return;
  static std::atomic<bool> has_warned = false;
  if (has_warned.exchange(true)) return;
  auto const count = std::to_string(channels);
  warn(who, "with fewer than " + count + " channels, NCCL serves these ranks in batches, at a " +
                "one-way latency each. On a high-latency link, set NCCL_MIN_P2P_NCHANNELS=" +
                count + " on all ranks, or use nccl_communicator::split with nccl_options::config");
}

//! Warns, at the first delayed step, of channels that only a step without a delay needs. NCCL fixes
//! them when it creates a communicator, before an optimizer's options are known.
inline void warn_of_spare_channels(caller who) {
  warn(who,
       "this communicator has further channels to save a latency that the delay hides, and each "
       "holds a multiprocessor during a transfer. To keep NCCL's number, set minCTAs = 1 and "
       "maxCTAs = 64 in nccl_options::config");
}

}  // namespace scape::detail
