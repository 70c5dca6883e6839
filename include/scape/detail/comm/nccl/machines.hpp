// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds out which ranks run on the same machine, and therefore share its network link.

#include <unistd.h>

#include <array>
#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <set>
#include <span>
#include <string>

#include <scape/detail/base/xxh64.hpp>

namespace scape::detail {

//! Identifies the machine by NCCL_HOSTID, or else by boot id and host name.
inline std::uint64_t nccl_machine() {
  std::string name;
  if (char const* const given = std::getenv("NCCL_HOSTID")) {
    name = given;
  } else {
    std::getline(std::ifstream("/proc/sys/kernel/random/boot_id"), name);
    std::array<char, 256> host = {};
    if (::gethostname(host.data(), host.size() - 1) == 0) name += host.data();
  }
  xxh64 hash;
  hash.add(std::as_bytes(std::span(name)));
  return hash.value();
}

[[nodiscard]] inline bool share_a_machine(std::span<std::uint64_t const> machines) {
  return std::set(machines.begin(), machines.end()).size() < machines.size();
}

[[nodiscard]] inline bool spans_machines(std::span<std::uint64_t const> machines) {
  return std::set(machines.begin(), machines.end()).size() > 1;
}

}  // namespace scape::detail
