// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A hierarchy of GPUs with NCCL within each node, and a host communicator between the nodes. It is
//! the recommended one for slow links. Needs the CUDA runtime and NCCL, not nvcc.
//!
//!     scape::gloo_communicator job(address, rank, size);    // or MPI
//!     auto ranks = scape::make_staged_hierarchy(scape::make_hierarchy(job));

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <nccl.h>

#include <array>
#include <cstddef>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include <scape/comm/host_staged.hpp>
#include <scape/comm/nccl.hpp>
#include <scape/gather.hpp>
#include <scape/hierarchy.hpp>

namespace scape {

//! What make_staged_hierarchy() returns.
template <class Host>
using staged_hierarchy = hierarchy<nccl_communicator, host_staged_communicator<Host>>;

//! Collective. Creates an NCCL communicator for each node of `hosts`, on the current device, and
//! keeps `hosts` for everything else. The weights are bitwise identical to those over NCCL alone.
//!
//! No kernel waits for another node, since a node's ranks first wait for each other on the host. A
//! failure on either level ends both. `options.deadline` also limits how long a message waits for
//! this rank's GPU. Throws what the constructors of nccl_communicator and host_staged_communicator
//! throw.
template <communicator Host>
[[nodiscard]] staged_hierarchy<Host> make_staged_hierarchy(hierarchy<Host> hosts,
                                                           nccl_options const& options = {}) {
  using staged = host_staged_communicator<Host>;
  auto const kept = std::make_shared<hierarchy<Host>>(std::move(hosts));
  staged between(kept->between_nodes());
  std::optional<staged> for_norms;
  if (kept->ranks_per_node() > 1) for_norms.emplace(kept->within_node());
  auto within = detail::on_level(*kept, detail::level::within_node, [&] {
    auto id = kept->local_rank() == 0 ? nccl_unique_id() : ncclUniqueId{};
    std::array<std::byte, sizeof(id)> bytes = {};  // nvcc 13.0 crashes on a vector of ids.
    std::memcpy(bytes.data(), &id, sizeof(id));
    std::memcpy(&id, gather(host_context{}, kept->within_node(), bytes)[0].data(), sizeof(id));
    return nccl_communicator(id, kept->local_rank(), kept->ranks_per_node(), options);
  });
  std::vector<int> ranks;
  for (int i = 0, width = kept->ranks_per_node(); i < kept->size(); ++i)
    ranks.push_back(kept->rank_of(i / width, i % width));
  return {std::move(within), std::move(between), std::move(ranks), kept, std::move(for_norms)};
}

}  // namespace scape
