// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The C interface's backend SCAPE_C_NCCL.

#include <scape/scape.h>

#include <string>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/hierarchy/nccl.hpp>
#include <scape/optim/hierarchical_optimizer.cuh>

namespace scape::detail::c {

//! The trainer's communicator, and where the optimizer computes.
struct backend {
  using context_type = cuda_context;

  backend(caller op, scape_settings const& s, ncclComm_t job, cudaStream_t stream)
      : comm(required(op, job, "comm")),
        options(timeouts_of<nccl_options>(op, s)),
        ctx(stream, {}) {
    expect(s.threads == 1, op, "threads applies only to MPI; leave it at 1");
    options.preconnect = true;
    // The stream may still be writing the weights and moments that are about to be read.
    if (s.adamw_steps > 0) runtime<cuda_context>::finish(op, ctx);
  }
  //! Returns the base class, so that flat and hierarchical optimizers share their compiled code.
  [[nodiscard]] nccl_communicator connect() const { return nccl_communicator_ref(comm, options); }
  //! Collective. Unlike connect(), it does not make NCCL connect all pairs of ranks.
  [[nodiscard]] std::vector<node_claim> gather(caller op, node_claim own) const {
    nccl_communicator_ref all(comm, {options.deadline, options.startup_deadline});
    return gather_claims({op.operation, all.rank(), all.size()}, all, own);
  }
  [[nodiscard]] auto nodes(int ranks_per_node) const {
    return make_hierarchy(comm, ranks_per_node, options);
  }
  static void abort(std::string const&) noexcept {}  // The trainer aborts its own communicator.
  [[nodiscard]] cudaStream_t where() const noexcept { return ctx.stream; }

  ncclComm_t comm;
  nccl_options options;
  cuda_context ctx;
};

}  // namespace scape::detail::c
