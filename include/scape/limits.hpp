// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Upper limits on sizes. A larger value throws argument_error before anything is allocated.

#include <cstdint>
#include <new>
#include <string>
#include <string_view>
#include <system_error>

#include <scape/error.hpp>

namespace scape {

inline constexpr int max_lag = 1024;  //!< the most steps between selecting a mask and using it
//! The limit of sparse_optimizer_options::buckets.
inline constexpr int max_buckets = 1024;
inline constexpr int max_damping = 32;         //!< the most damped directions per matrix
inline constexpr int max_shards = 1 << 20;     //!< the most shards of a layout
inline constexpr int max_thread_ranks = 1024;  //!< the most ranks of a thread_group
inline constexpr int max_pool_threads = 4096;  //!< the most threads of a host_pool
inline constexpr int max_in_flight = 4096;     //!< the limit of thread_options::in_flight

namespace detail {

//! Throws argument_error with both numbers if `value` exceeds `limit`.
SCAPE_NOINLINE inline void expect_at_most(caller who, std::string_view name, std::int64_t value,
                                          std::int64_t limit) {
  expect(value <= limit, who, [&] {
    return concat({name, " is ", value, ", the limit is ", limit});
  });
}

//! Rethrows the exception being handled. std::bad_alloc and std::system_error become a
//! resource_error that names the request, such as 8 "threads".
[[noreturn]] inline void rethrow_as_resource_error(caller who, std::int64_t count,
                                                   std::string_view what) {
  auto const refusal = [&](char const* cause) {
    return resource_error(std::string(who.operation),
                          concat({"the system cannot provide ", count, " ", what, " (", cause,
                                  "); ask for fewer, or raise the process's limits"}),
                          who.rank, who.size);
  };
  try {
    throw;
  } catch (std::bad_alloc const&) {
    throw refusal("out of memory");
  } catch (std::system_error const& e) {
    throw refusal(e.what());
  }
}

}  // namespace detail
}  // namespace scape
