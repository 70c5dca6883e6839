// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Groups the ranks of a job into equal nodes.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <vector>

#include <scape/error.hpp>

namespace scape::detail {

//! The record that each rank all-gathers so that the ranks can be grouped into nodes.
struct node_claim {
  std::uint64_t machine = 0;        //!< equal for the ranks of one machine
  std::int64_t ranks_per_node = 0;  //!< the requested node size; 0 means one node per machine
};

struct placement {
  int node = 0;
  int local_rank = 0;
  std::vector<int> ranks;  //!< all ranks of the job, listed node by node
};

inline void expect_equal_nodes(caller who, std::int64_t ranks, std::int64_t ranks_per_node) {
  expect(ranks_per_node >= 1, who,
         "ranks_per_node is " + std::to_string(ranks_per_node) + ", expected 1 or more");
  expect(ranks % ranks_per_node == 0, who,
         "the nodes are unequal: " + std::to_string(ranks) + " ranks do not fill nodes of " +
             std::to_string(ranks_per_node) + "; start the same number of ranks on every node");
}

//! Groups the ranks into nodes, which are ordered by their lowest rank, and returns this rank's
//! position. Throws argument_error if the nodes differ in size. Given the same claims, all ranks
//! throw or none does.
[[nodiscard]] inline placement place_ranks(caller who, std::span<node_claim const> claims) {
  auto const given = claims.front().ranks_per_node;
  if (given != 0) expect_equal_nodes(who, who.size, given);
  std::map<std::uint64_t, std::size_t> index;
  std::vector<std::vector<int>> nodes;
  for (int r = 0; r < who.size; ++r) {
    auto const& claim = claims[static_cast<std::size_t>(r)];
    expect_equal(who, "ranks_per_node of rank " + std::to_string(r), claim.ranks_per_node, given,
                 "the nodes must be equal, so give all ranks the same value");
    auto const key = given == 0 ? claim.machine : static_cast<std::uint64_t>(r / given);
    if (index.try_emplace(key, nodes.size()).second) nodes.emplace_back();
    nodes[index[key]].push_back(r);
  }
  placement result;
  auto const width = static_cast<int>(nodes.front().size());
  for (auto const& node : nodes) {
    expect(std::ssize(node) == width, who,
           "the nodes are unequal: that of rank 0 has " + std::to_string(width) +
               " ranks, that of rank " + std::to_string(node.front()) + " has " +
               std::to_string(node.size()) + "; start the same number of ranks on every node");
    result.ranks.insert(result.ranks.end(), node.begin(), node.end());
  }
  auto const own = std::ranges::find(result.ranks, who.rank) - result.ranks.begin();
  result.node = static_cast<int>(own / width);
  result.local_rank = static_cast<int>(own % width);
  return result;
}

}  // namespace scape::detail
