// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The topology of a job without a hierarchy. All ranks sync sparsely, so the operations within a
//! node do nothing. node_topology.hpp has the hierarchical counterpart, and documents the members.

#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/comm_lock.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

struct flat_topology {
  static constexpr bool is_flat = true, takes_turns = false;

  [[nodiscard]] static layout const& model(auto const& s) noexcept { return s.model(); }
  [[nodiscard]] static std::size_t batches() noexcept { return 0; }
  [[nodiscard]] static std::size_t bucket_of(auto const& s, std::int64_t element) noexcept {
    return s.bucket_of(element);
  }

  [[nodiscard]] static comm_lock* node_lock(caller) noexcept { return nullptr; }

  static void meet() noexcept {}
  static void add_zeros(caller, auto const&, std::size_t) noexcept {}
  [[nodiscard]] static add_terms add_up(caller, auto const&, add_terms sum, auto) { return sum; }
  static void gather_updated(caller, auto const&...) noexcept {}
  static void all_gather(caller, auto const&...) noexcept {}
  static void expect_alike(caller, auto const&, auto const&, int) noexcept {}
};

}  // namespace scape::detail
