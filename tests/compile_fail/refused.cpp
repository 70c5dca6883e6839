// SPDX-License-Identifier: Apache-2.0
//! @file
//! What compilers refuse, with a word that says why: all in one file, as the headers take longest.

#include <cstddef>
#include <cstdint>
#include <scape/comm/self.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/partitioned_topk_mask.hpp>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

namespace {

using out_t = std::span<std::byte const>;
using in_t = std::span<std::byte>;
using counts_t = std::span<std::int64_t const>;

struct gathers_only {
  using context_type = scape::host_context;
  using handle_type = scape::self_communicator::handle_type;
  [[nodiscard]] int rank() const noexcept { return 0; }
  [[nodiscard]] int size() const noexcept { return 1; }
  handle_type all_gather(context_type const&, out_t, in_t, counts_t) { return {}; }
};

struct complete : gathers_only {
  handle_type exchange(context_type const&, out_t, counts_t, in_t, counts_t) { return {}; }
};

struct gather_returns_int : complete {
  int all_gather(context_type const&, out_t, in_t, counts_t) { return 0; }
};

struct rank_may_throw : complete {
  [[nodiscard]] int rank() const { return 0; }
};

struct handle_without_wait : complete {
  struct handle_type {};
  handle_type all_gather(context_type const&, out_t, in_t, counts_t) { return {}; }
  handle_type exchange(context_type const&, out_t, counts_t, in_t, counts_t) { return {}; }
};

struct stream_context {
  std::span<std::byte> scratch;
};

using scape::group_arguments;
using scape::rule_scalars;

struct no_score {
  static constexpr std::string_view name = "mine";
  static constexpr bool keeps_second_moment = false;
  static constexpr bool scores_before_send = false;
  static void update(rule_scalars const&, group_arguments const& group, float u, float, float& m,
                     float&, float& w) {
    m += u;
    w -= group.lr * m;
  }
};

struct mine : no_score {
  static float score(rule_scalars const&, float m, float e, float) { return m + e; }
};

struct scores_in_double : no_score {
  static double score(rule_scalars const&, float m, float e, float) { return m + e; }
};

struct observes : mine {
  static void observe(rule_scalars const&, float, float&) {}
};

using self = scape::self_communicator;

template <class Rule, class C = self, class Weight = float, class Gradient = float>
void train(typename C::context_type const& ctx = {}) {
  C comm;
  scape::sparse_optimizer<Rule, C> o(comm, scape::layout(64, 1), {}, {});
  o.step(ctx, std::span<Weight>(), std::span<Gradient>(), {});
}

}  // namespace

int main() {
  train<mine, gathers_only>();                           // expect: comm.exchange
  train<mine, gather_returns_int>();                     // expect: comm.all_gather
  train<mine, rank_may_throw>();                         // expect: noexcept
  train<mine, handle_without_wait>();                    // expect: operation_handle
  scape::lagged_mask_allgather<gathers_only>::slots(1);  // expect: comm.exchange
  train<mine>(stream_context());                         // expect: stream_context

  train<no_score>();                 // expect: R::score
  train<scores_in_double>();         // expect: R::score
  train<observes>();                 // expect: R::observe
  train<mine, self, float, int>();   // expect: array of float
  train<mine, self, int>();          // expect: array of non-const float
  train<mine, self, float const>();  // expect: array of non-const float
  using optimizer = scape::sparse_optimizer<mine, self>;
  optimizer copy(std::declval<optimizer const&>());  // expect: deleted

  scape::layout const layout(64, 1);
  std::vector<scape::mask_word> mask(1);
  auto const select = [&](auto const& statistic) {
    scape::partitioned_topk_mask({}, layout, layout.plan(0.5), 0, statistic, mask);
  };
  select([](std::int64_t) { return 1.0; });                          // expect: a score needs
  select([] { return 1.0F; });                                       // expect: a score needs
  select([calls = 0.0F](std::int64_t) mutable { return ++calls; });  // expect: a score needs
}
