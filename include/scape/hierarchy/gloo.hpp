// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A hierarchy of processes over Gloo.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <scape/comm/gloo.hpp>
#include <scape/gather.hpp>
#include <scape/hierarchy.hpp>

namespace scape {

//! Collective. Splits `job` into nodes of `ranks_per_node` consecutive ranks. By default, the ranks
//! with one IP address form a node. The result has the options of `job`, which stays usable. Throws
//! argument_error on all ranks if the nodes differ in size, and peer_error if a rank is lost.
[[nodiscard]] inline hierarchy<gloo_communicator> make_hierarchy(
    gloo_communicator& job, int ranks_per_node = detect_nodes) {
  return detail::split_into_nodes(job, detail::hints<gloo_communicator>::machine(job),
                                  ranks_per_node);
}

}  // namespace scape
