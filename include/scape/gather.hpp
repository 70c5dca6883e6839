// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/gather_values.hpp>

namespace scape {

//! Collective: every rank's value, in rank order. For the small things around a training, such as
//! losses; allocates, and waits.
template <class T, communicator C>
requires std::is_trivially_copyable_v<T>
[[nodiscard]] std::vector<T> gather(host_context const& ctx, C& comm, T const& own) {
  static_assert(!std::is_same_v<T, bool>, "a vector of bool has no bytes to gather: take char");
  std::vector<T> all(static_cast<std::size_t>(comm.size()), own);
  std::vector<std::int64_t> const counts(all.size(), sizeof(T));
  comm.all_gather(ctx, std::as_bytes(std::span(&own, 1)), std::as_writable_bytes(std::span(all)),
                  counts)
      .wait(ctx);
  return all;
}

//! The same over a communicator of device buffers, for a host value. Include <scape/scape.cuh>. It
//! synchronizes ctx.stream, uses the scratch memory or else allocates, and follows a delayed step
//! in flight. nvcc 13.0 crashes on a struct without a tag, so put an ncclUniqueId in a named one.
template <transportable T, communicator C>
requires(!std::is_same_v<typename C::context_type, host_context>)
    [[nodiscard]] std::vector<T> gather(typename C::context_type const& ctx, C& comm,
                                        T const& own) {
  static_assert(!std::is_same_v<T, bool>, "a vector of bool has no bytes to gather: take char");
  return detail::gather_values({"gather", comm.rank(), comm.size()}, ctx, comm,
                               std::vector<T>(1, own));
}

}  // namespace scape
