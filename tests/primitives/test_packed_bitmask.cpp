// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/packed_bitmask.hpp>

#include "cases/packed_bitmask.hpp"

namespace scape::testing {
namespace {

TEST_CASE("on the host, arguments that do not fit the mask's bits change nothing") {
  host_context const ctx{};
  std::vector<mask_word> mask(3, 1);
  std::vector<float> dense(130), few(2, 1);
  CHECK(rejects([&] { bits::gather(ctx, mask, dense, std::span(few)); }, {"gather", "2", "3"}));
  few.resize(4, 1);
  CHECK(rejects([&] { bits::scatter(ctx, mask, few, std::span(dense)); }, {"scatter", "4", "3"}));
  std::vector<int> indices(4);
  CHECK(rejects([&] { bits::unpack_indices(ctx, mask, std::span(indices)); },
                {"unpack_indices", "4", "3"}));
  mask.back() = 4;  // element 130
  few.resize(3);
  CHECK(rejects([&] { bits::gather(ctx, mask, dense, std::span(few)); }, {"past the last"}));
  CHECK(rejects([&] { bits::scatter(ctx, mask, few, std::span(dense)); }, {"past the last"}));
  CHECK(std::ranges::count(dense, 0.0F) == 130);
}

}  // namespace
}  // namespace scape::testing
