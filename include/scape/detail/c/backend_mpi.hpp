// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The C interface's backend SCAPE_C_MPI.

#include <scape/scape.h>

#include <memory>
#include <string>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/hierarchy/mpi.hpp>

namespace scape::detail::c {

//! The trainer's communicator, and where the optimizer computes.
struct backend {
  using context_type = host_context;

  backend(caller op, scape_settings const& s, MPI_Comm job)
      : comm(job),
        options{.deadline = timeout_of(op, "timeout_seconds", s.timeout_seconds)},
        pool(s.threads == 1 ? nullptr : std::make_unique<host_pool>(s.threads)) {
    expect(s.startup_timeout_seconds == 0, op,
           "startup_timeout_seconds applies only to NCCL; raise timeout_seconds instead");
  }
  [[nodiscard]] mpi_communicator connect() const { return mpi_communicator(comm, options); }
  //! Collective.
  [[nodiscard]] std::vector<node_claim> gather(caller, node_claim own) const {
    auto all = connect();
    return scape::gather(ctx, all, own);
  }
  [[nodiscard]] auto nodes(int ranks_per_node) const {
    return make_hierarchy(comm, ranks_per_node, options);
  }
  static void abort(std::string const&) noexcept {}  // Only duplicates of `comm` are ever used.
  [[nodiscard]] host_pool* where() const noexcept { return pool.get(); }

  MPI_Comm comm;
  mpi_options options;
  std::unique_ptr<host_pool> pool;
  host_context ctx;
};

//! Makes MPI_Finalize wait for the delayed step of an optimizer that was not destroyed, whose
//! thread would otherwise crash. MPI deletes the attributes of MPI_COMM_SELF before anything else.
class finalize_guard {
 public:
  finalize_guard(caller op, rank_optimizer& optimizer) {
    check_mpi(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, wait, &key_, nullptr), op,
              "MPI_Comm_create_keyval");
    check_mpi(MPI_Comm_set_attr(MPI_COMM_SELF, key_, &optimizer), op, "MPI_Comm_set_attr");
  }
  finalize_guard(finalize_guard const&) = delete;
  finalize_guard& operator=(finalize_guard const&) = delete;
  ~finalize_guard() {
    if (mpi_finalized()) return;
    MPI_Comm_delete_attr(MPI_COMM_SELF, key_);
    MPI_Comm_free_keyval(&key_);
  }

 private:
  static int wait(MPI_Comm, int, void* optimizer, void*) noexcept {
    try {
      static_cast<rank_optimizer*>(optimizer)->wait_for_masks();
    } catch (...) {  // NOLINT(bugprone-empty-catch): a failed step has ended too
    }
    return MPI_SUCCESS;
  }

  int key_ = MPI_KEYVAL_INVALID;
};

}  // namespace scape::detail::c
