// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <span>
#include <type_traits>
#include <vector>

#include <scape/comm/self.hpp>

#include "cases/typed_host_operations.hpp"

namespace scape::testing {
namespace {

static_assert(std::is_trivially_copyable_v<self_communicator> && std::copyable<self_handle>);
[[maybe_unused]] constexpr self_communicator literal;

TEST_CASE("only copies of a self_communicator share its messages") {
  host_context const host;
  self_communicator const comm, copy = comm, stranger;
  std::vector<int> const out{7};
  std::vector<int> in{0};
  auto const sent = comm.send(host, std::span(out), 0);
  CHECK_THROWS_AS(stranger.recv(host, std::span(in), 0).wait(host), peer_error);
  copy.recv(host, std::span(in), 0).wait(host);
  CHECK(sent.ready(host));
  CHECK(in == out);
}

}  // namespace
}  // namespace scape::testing
