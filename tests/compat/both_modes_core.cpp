// SPDX-License-Identifier: Apache-2.0
// The half of test_both_modes.cpp that is compiled in core mode.
#include <concepts>
#include <vector>

#include "compat/both_modes.hpp"

namespace scape::testing {
namespace {

struct mine : adamw {};
static_assert(std::derived_from<mine, single_buffer_adamw>);
struct my_adams : adams {};
static_assert(my_adams::bounds_staleness);

}  // namespace

std::vector<float> train_adamw_in_core(thread_communicator& comm,
                                       sparse_optimizer_options const& options) {
  return train_with<adamw>(comm, options);
}
std::vector<float> train_adams_in_core(thread_communicator& comm,
                                       sparse_optimizer_options const& options) {
  return train_with<adams>(comm, options);
}

}  // namespace scape::testing
