// SPDX-License-Identifier: Apache-2.0
#include "cases/lagged_mask_allgather.hpp"

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

namespace scape::testing {
namespace {

//! Changes what rank 1 sends.
template <communicator C>
struct damaging_communicator {
  using context_type = typename C::context_type;
  using handle_type = typename C::handle_type;
  C& comm;
  std::int64_t bit = 0;  //!< of its block, to be turned; all of them are set if it is -1

  [[nodiscard]] int rank() const noexcept { return comm.rank(); }
  [[nodiscard]] int size() const noexcept { return comm.size(); }
  handle_type all_gather(context_type const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    if (rank() == 1) {
      auto const own = recv.subspan(at(counts[0]), at(counts[1]));
      if (bit < 0) std::ranges::fill(own, std::byte{0xff});
      if (bit >= 0) own[at(bit / 8)] ^= static_cast<std::byte>(1 << (bit % 8));
    }
    return comm.all_gather(ctx, send, recv, counts);
  }
  handle_type exchange(context_type const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    return comm.exchange(ctx, send, send_counts, recv, recv_counts);
  }
};

TEST_CASE("what arrives has as many bits as planned, or the peer is named") {
  for (double const density : {0.05, 0.6}) {  // as a code, and as it is
    masked_problem const problem({400, 2, layout_options{.alignment = 1}}, density);
    auto const planned = problem.plan.counts[1];
    thread_backend::ranks(2, [&](thread_communicator& inner) {
      using damaging = damaging_communicator<thread_communicator>;
      damaging comm{inner};
      mask_rig<thread_backend, damaging> r(comm, problem.l, 1);
      int named = 0, altered = 0;
      with_mask_scratch<thread_backend>(problem.l, [&](auto const& ctx) {
        for (comm.bit = -1; comm.bit < 128; ++comm.bit) {
          r.start(ctx, 0, problem);
          auto const damaged = [&] { r.masks.wait(ctx, 0); };
          if (names_peer(1, damaged, {"the mask that rank 1 sent is damaged"})) {
            ++named;
            continue;
          }
          auto const block = r.masks.global(0).last(at(problem.l.words_per_shard()));
          altered += detail::count_bits(std::span<mask_word const>(block), {0, 200}) == planned &&
                     detail::count_bits(std::span<mask_word const>(block)) == planned;
        }
      });
      CHECK(named + altered == 129);
      if (comm.rank() == 0) CHECK(named >= (density < 0.5 ? 10 : 129));
    });
  }
}

}  // namespace
}  // namespace scape::testing
