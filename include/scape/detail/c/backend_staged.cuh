// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The C interface's backend SCAPE_C_STAGED: GPUs, with NCCL within a node and a scape_transport
//! between the nodes.

#include <scape/scape.h>

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/detail/c/transport.hpp>
#include <scape/hierarchy/host_staged.hpp>
#include <scape/optim/hierarchical_optimizer.cuh>

namespace scape::detail::c {

struct backend {
  using context_type = cuda_context;

  backend(caller op, scape_settings const& s, transport_communicator job, cudaStream_t stream)
      : host(std::make_unique<transport_communicator>(std::move(job))),
        options(timeouts_of<nccl_options>(op, s)),
        ctx(stream, {}) {
    expect(s.threads == 1, op, "threads applies only to CPUs; leave it at 1");
    // The stream may still be writing the weights and moments that are about to be read.
    if (s.adamw_steps > 0) runtime<cuda_context>::finish(op, ctx);
  }
  [[nodiscard]] auto connect() const { return host_staged_communicator(*host); }
  //! Collective.
  [[nodiscard]] std::vector<node_claim> gather(caller, node_claim own) const {
    return scape::gather(host_context{}, *host, own);
  }
  [[nodiscard]] auto nodes(int ranks_per_node) const {
    return make_staged_hierarchy(split_into_nodes(*host, nccl_machine(), ranks_per_node), options);
  }
  void abort(std::string const& why) const { host->abort(why); }
  [[nodiscard]] cudaStream_t where() const noexcept { return ctx.stream; }

  std::unique_ptr<transport_communicator> host;  // The results of connect() point to it.
  nccl_options options;
  cuda_context ctx;
};

}  // namespace scape::detail::c
