// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reductions with scape::maximum do not depend on which rank holds a NaN or a zero's sign.

#include <doctest/doctest.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/wire.hpp>

#include "support/rank_data.hpp"

#if defined(SCAPE_TEST_NCCL)
#include "support/devices.hpp"
#endif

namespace scape::testing {

//! The bits of floats that every 16-bit type holds too: of one rank, of the others, and the result.
struct maximum_case {
  std::uint32_t one, others, largest;
};
inline constexpr std::uint32_t any_nan = 0x7fc00000;
inline constexpr maximum_case maximum_cases[] = {
    {0x7fc00000, 0x40800000, 0x40800000},                                        // NaN among 4s
    {0xffc00000, 0xc0800000, 0xc0800000},                                        // -NaN among -4s
    {0xff800000, 0x7fc00000, 0xff800000},                                        // -Inf among NaNs
    {0x7f800000, 0xffc00000, 0x7f800000},                                        // Inf among -NaNs
    {0xffc00000, 0x7fc00000, any_nan},    {0xbf800000, 0xc0000000, 0xbf800000},  // -1 among -2s
    {0x00000000, 0x80000000, 0x00000000},                                        // 0 among -0s
    {0x80000000, 0x00000000, 0x00000000}};

//! Block r of the vector has the cases in which rank r is the one.
template <class Backend, class T, class Comm>
void check_maximum(Comm& comm) {
  constexpr auto cases = std::ssize(maximum_cases);
  typename Backend::template vector<T> send(at(cases * comm.size())), all = send, own(cases);
  for (std::int64_t i = 0; i < std::ssize(send); ++i) {
    auto const& c = maximum_cases[i % cases];
    send[at(i)] = static_cast<T>(std::bit_cast<float>(i / cases == comm.rank() ? c.one : c.others));
  }
  std::vector<std::int64_t> const counts(at(comm.size()), cases);
  Backend::run(0, [&](auto const& ctx) {
    comm.all_reduce(ctx, send, std::span(all), maximum()).wait(ctx);
    comm.reduce_scatter(ctx, send, std::span(own), counts, maximum()).wait(ctx);
  });
  for (auto const* const got : {&all, &own}) {
    for (std::int64_t i = 0; i < std::ssize(*got); ++i) {
      auto const& c = maximum_cases[i % cases];
      auto const expected = comm.size() == 1 ? c.one : c.largest;
#if defined(SCAPE_TEST_NCCL)
      if (expected == 0 && emulated()) continue;  // the host's fmax may return either zero
#endif
      auto const x = static_cast<float>((*got)[at(i)]);
      INFO("element ", i, " of ", sizeof(T), " bytes");
      if ((expected & 0x7fffffffU) == any_nan) {
        CHECK(detail::magnitude_bits(x) > detail::infinity_bits);
      } else {
        CHECK(std::bit_cast<std::uint32_t>(x) == expected);
      }
    }
  }
}

template <class Backend, class Comm>
void check_maximum(Comm& comm) {
  check_maximum<Backend, float>(comm);
  check_maximum<Backend, double>(comm);
  check_maximum<Backend, float16>(comm);
  check_maximum<Backend, bfloat16>(comm);
}

}  // namespace scape::testing
