// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The C interface's backend SCAPE_C_HOST: CPUs, over a scape_transport.

#include <scape/scape.h>

#include <unistd.h>

#include <array>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/detail/c/transport.hpp>
#include <scape/gather.hpp>

namespace scape::detail::c {

struct backend {
  using context_type = host_context;

  backend(caller, scape_settings const& s, transport_communicator job)
      : host(std::move(job)),
        pool(s.threads == 1 ? nullptr : std::make_unique<host_pool>(s.threads)) {}
  [[nodiscard]] transport_communicator connect() const { return host; }
  //! Collective.
  [[nodiscard]] std::vector<node_claim> gather(caller, node_claim own) {
    return scape::gather(ctx, host, own);
  }
  [[nodiscard]] auto nodes(int ranks_per_node) {
    std::array<char, 256> name = {};
    gethostname(name.data(), name.size() - 1);
    auto const machine = hash_of<host_context>("create", std::as_bytes(std::span(name)));
    return split_into_nodes(host, machine, ranks_per_node);
  }
  void abort(std::string const& why) const { host.abort(why); }
  [[nodiscard]] host_pool* where() const noexcept { return pool.get(); }

  transport_communicator host;
  std::unique_ptr<host_pool> pool;
  host_context ctx;
};

}  // namespace scape::detail::c
