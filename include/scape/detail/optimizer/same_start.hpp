// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! That all ranks are alike before they take steps together.

#include <algorithm>
#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>
#include <sstream>
#include <type_traits>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/error.hpp>

namespace scape::detail {

struct start_record {
  std::array<double, 11> numbers;
  std::array<std::int32_t, 12> settings;
  std::array<std::uint64_t, 6> hashes;
  std::uint64_t id = 0;       //!< for the lineage; that of the first rank counts
  std::uint64_t machine = 0;  //!< see hints::machine()
  std::uint64_t padding = 0;
  seal proof = {};
  static constexpr std::size_t masks = 3;  //!< of the hashes
};
static_assert(sizeof(start_record) % 16 == 0, "NCCL copies other blocks byte by byte");

//! Of bytes in the context's memory.
template <class Context>
void add_to_hash(caller who, xxh64& hash, std::span<std::byte const> bytes) {
  if (std::is_same_v<Context, host_context>) return hash.add(bytes);
  std::vector<std::byte> piece(std::min<std::size_t>(bytes.size(), std::size_t{1} << 20));
  while (!bytes.empty()) {
    auto const next = bytes.first(std::min(bytes.size(), piece.size()));
    runtime<Context>::copy(who, piece.data(), next.data(), next.size());
    hash.add(std::span(piece).first(next.size()));
    bytes = bytes.subspan(next.size());
  }
}
template <class Context>
[[nodiscard]] std::uint64_t hash_of(caller who, std::span<std::byte const> bytes) {
  xxh64 hash;
  add_to_hash<Context>(who, hash, bytes);
  return hash.value();
}

[[nodiscard]] SCAPE_COLD inline start_record start_record_of(
    caller who, layout const& l, step_config const& config, std::span<group_arguments const> groups,
    std::int64_t call, std::uint64_t masks_hash, std::uint64_t weights_hash) {
  auto const& o = config.options;
  auto const numbers = [](auto... x) { return std::array{static_cast<double>(x)...}; };
  return {numbers(l.size(), call, o.density, o.ramp_steps, o.beta1, o.beta2, o.epsilon, o.max_norm,
                  o.ramp_power, o.delay_start, o.least_density),
          {static_cast<std::int32_t>(message_shape(o.format, 0, 0).bits), o.lag, o.skip_nonfinite,
           o.chunks, o.register_memory, o.bias_correction, static_cast<std::int32_t>(o.format),
           o.buckets, static_cast<std::int32_t>(o.residual_format), o.delay, o.damping,
           o.damping > 0 && config.fuses_products},
          {hash_of<host_context>(who, std::as_bytes(std::span(config.rule))), l.fingerprint(),
           hash_of<host_context>(who, std::as_bytes(groups)), masks_hash, weights_hash,
           hash_of<host_context>(who, std::as_bytes(o.densities))}};
}

//! Throws argument_error for a field that differs on `rank`, with both values if `tell`.
[[noreturn]] SCAPE_COLD inline void refuse_start(caller who, char const* name, std::size_t rank,
                                                 bool tell, double here, double there) {
  std::ostringstream text;
  text.precision(15);
  text << "the " << name << " of this rank and of rank " << rank << " differ";
  if (tell) text << ": " << here << " and " << there;
  text << "; start all with the same, or load files of the same step";
  who.fail(text.str());
}

//! Throws argument_error, naming the field and the rank, if one of `all` differs from `own`.
SCAPE_COLD inline void expect_same_records(caller who, start_record const& own,
                                           std::span<start_record const> all) {
  auto const compare = [&](auto const& names, auto const values, bool tell) {
    for (std::size_t i = 0; i < names.size(); ++i) {
      for (std::size_t r = 0; r < all.size(); ++r) {
        auto const here = (own.*values)[i], there = (all[r].*values)[i];
        if (here == there) continue;
        refuse_start(who, names[i], r, tell, static_cast<double>(here), static_cast<double>(there));
      }
    }
  };
  compare(std::array{"number of parameters", "step", "density", "ramp_steps", "beta1", "beta2",
                     "epsilon", "max_norm", "ramp_power", "delay_start", "least_density"},
          &start_record::numbers, true);
  compare(std::array{"bits of format", "lag", "skip_nonfinite", "chunks", "register_memory",
                     "bias_correction", "format", "buckets", "residual_format", "delay", "damping",
                     "use of fused multiply-add in damping (-mfma)"},
          &start_record::settings, true);
  compare(std::array{"rule", "layout", "learning rates or weight decays", "masks", "weights",
                     "densities"},
          &start_record::hashes, false);
}

//! Warns once per process if a job of several machines has several ranks on one of them.
SCAPE_COLD inline void warn_of_shared_machines(caller who, std::vector<std::uint64_t> machines) {
  std::ranges::sort(machines);
  auto const distinct = std::unique(machines.begin(), machines.end()) - machines.begin();
  static std::atomic<bool> has_warned = false;
  if (distinct == 1 || distinct == who.size || has_warned.exchange(true)) return;
  warn(who, concat({who.size, " ranks share ", distinct,
                    " machines, and each exchanges its own messages with every rank of the other "
                    "machines, which multiplies the bytes and the connections between them. Use "
                    "make_hierarchy, or in C set ranks_per_node = SCAPE_DETECT_NODES"}));
}

//! Collective, and waits. Throws argument_error on every rank if two differ. `memory`, the
//! context's, has room for the records of all ranks. Returns the first rank's id. With
//! `advises_nodes`, rank 0 warns if ranks share machines.
template <communicator C>
SCAPE_COLD std::uint64_t expect_same_start(caller who, typename C::context_type const& ctx, C& comm,
                                           start_record own, std::span<std::byte> memory,
                                           bool advises_nodes) {
  using runtime = runtime<typename C::context_type>;
  own.machine = hints<C>::machine();
  std::vector<start_record> all(static_cast<std::size_t>(who.size), own);
  std::vector<std::int64_t> const counts(all.size(), sizeof(own));
  memory = memory.first(all.size() * sizeof(own));
  auto const place = memory.subspan(static_cast<std::size_t>(who.rank) * sizeof(own), sizeof(own));
  runtime::copy(who, place.data(), &own, sizeof(own));
  sealed_collective(who, ctx, comm).all_gather(memory, counts).wait(ctx);
  runtime::synchronize(who, ctx, comm);
  runtime::copy(who, all.data(), memory.data(), memory.size());
  expect_same_records(who, own, all);
  std::vector<std::uint64_t> machines(all.size());
  std::ranges::transform(all, machines.begin(), &start_record::machine);
  hints<C>::set_machines(comm, machines);
  if (advises_nodes && who.rank == 0) warn_of_shared_machines(who, machines);
  return all[0].id;
}

}  // namespace scape::detail
