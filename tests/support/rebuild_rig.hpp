// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One owner's state for the standalone rebuild, on any backend.

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "collective_rig.hpp"

namespace scape::testing {

//! The state of shard 1 of two, which has two parameter groups and a frozen span.
template <class Backend>
struct rebuild_rig {
  static constexpr std::size_t first = 1024, n = 976;
  static collective_problem problem(unsigned seed = 0) {
    return {{2000,
             2,
             {{"a", 0, 1300},
              {"b", 1300, 70, span_policy::frozen},
              {.name = "c", .offset = 1370, .length = 630, .group = 1}}},
            0.4,
            seed};
  }

  collective_rig<Backend>& r;
  typename Backend::context ctx =
      r.with_scratch(single_buffer_moment_rebuild_bytes<typename Backend::context>(r.p.l));
  typename Backend::template vector<float> m = r.filled(n), v = m, weights = r.filled(n, 1);
  typename Backend::template vector<std::uint16_t> age = r.upload(std::vector<std::uint16_t>(n));
  moment_state state = {m, v, age};
  std::span<mask_word> mask = std::span(r.mask).last(16);
};

}  // namespace scape::testing
