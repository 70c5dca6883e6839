// SPDX-License-Identifier: Apache-2.0
// Limits of layouts and optimizers. tests/host.cmake also runs this under a memory cap.
#include <doctest/doctest.h>

#include <climits>
#include <cstdint>
#include <string>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/limits.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "support/raises.hpp"

namespace scape::testing::size_limits {
namespace {

using optimizer = sparse_optimizer<adams, self_communicator>;

void check_refused(sparse_optimizer_options const& o, std::string const& text) {
  layout const l(100, 1);
  self_communicator comm;
  CHECK(rejects([&] { return optimizer::storage_bytes(l, o); }, {text}));
  CHECK(rejects([&] { return optimizer::scratch_bytes(l, o); }, {text}));
  CHECK(rejects([&] { optimizer const refused(comm, l, o, {}); }, {text}));
}

}  // namespace

TEST_CASE("a layout has at most max_shards shards") {
  CHECK(layout(100, max_shards).shards() == max_shards);
  for (int const shards : {max_shards + 1, 1'000'000'000, INT_MAX}) {
    CHECK(rejects([&] { return layout(100, shards); },
                  {std::to_string(shards), std::to_string(max_shards)}));
  }
}

TEST_CASE("an optimizer's lag is at most max_lag") {
  layout const l(100, 1);
  self_communicator comm;
  sparse_optimizer_options const o{.ramp_steps = 0, .lag = max_lag};
  host_buffer const storage(optimizer::storage_bytes(l, o));
  CHECK(optimizer(comm, l, o, storage.bytes()).slots() == max_lag);
  for (int const lag : {max_lag + 1, 1'000'000, INT_MAX}) {
    check_refused({.ramp_steps = 0, .lag = lag},
                  std::to_string(lag) + ", the limit is " + std::to_string(max_lag));
  }
}

TEST_CASE("an invalid wire format is an argument_error") {
  constexpr auto formats = detail::wire_names.size();
  // NOLINTNEXTLINE(clang-analyzer-optin.core.EnumCastOutOfRange): the input under test
  auto const past_last = static_cast<wire>(formats);
  check_refused({.ramp_steps = 0, .format = past_last}, "format is " + std::to_string(formats));
}

// A constructor that is quadratic in either way needs 10^10 operations for these.
TEST_CASE("layouts of many tensors and shards") {
  constexpr int tensors = 200'000;
  std::vector<parameter_span> spans;
  for (std::int64_t i = 0; i < tensors; ++i) {
    auto const policy = i < tensors / 2 ? span_policy::sparse : span_policy::always;
    spans.push_back({.offset = 2 * i, .length = 2, .policy = policy});
  }
  for (int const shards : {1, tensors / 2}) {
    layout const l(std::int64_t{2} * tensors, shards, spans,
                   {.alignment = 1, .scope = topk_scope::tensor});
    CHECK(l.groups(0).size() == (shards == 1 ? tensors / 2 + 1 : 2));
    CHECK(l.plan(0.5).total() == tensors / 2 + tensors);
  }
}

}  // namespace scape::testing::size_limits
