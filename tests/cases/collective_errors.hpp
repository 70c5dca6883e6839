// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Misuse of the collectives ends in a typed error on every rank and changes nothing.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <limits>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "support/collective_rig.hpp"
#include "support/raises.hpp"

namespace scape::testing {

//! Valid arguments for every form of the collectives, which a case then spoils.
template <class Backend>
struct misuse_rig {
  enum form : int {
    scatter,
    scatter_feedback,
    reduce,
    reduce_feedback,
    gather,
    gather_in_place,
    typed_scatter,
    typed_scatter_feedback,
    typed_reduce,
    typed_gather,
    forms
  };

  collective_rig<Backend>& r;
  std::size_t n = at(r.p.l.size());
  typename Backend::template vector<float> memory = r.filled(5 * r.p.l.size() + 5, 3);
  typename Backend::context ctx = r.with_scratch(1 << 18);
  send_plan plan = r.p.plan;
  std::span<mask_word const> mask = r.mask;
  std::span<float> dense = part(0, r.p.l.size()), residual = part(1, r.p.l.size());
  std::span<float> own = part(2, r.own_count()), all = part(3, plan.total());
  std::span<float> own_residual = part(4, r.p.l.shard_size(r.rank));
  wire format = wire::float4;

  std::span<float> part(std::size_t i, std::int64_t length) {
    return {memory.data() + i * (n + 1), at(length)};
  }
  [[nodiscard]] bool untouched() const {
    return std::ranges::count(memory, 3.0F) == std::ssize(memory);
  }
  static bool has_feedback(int f) {
    return f == scatter_feedback || f == reduce_feedback || f == typed_scatter_feedback ||
           f == typed_reduce;
  }

  void enqueue(int f) {
    std::span<float const> const in = dense;
    switch (f) {
      case scatter:
        return sparse_reduce_scatter(ctx, r.comm, r.p.l, plan, mask, in, own, format);
      case scatter_feedback:
        return sparse_reduce_scatter(ctx, r.comm, r.p.l, plan, mask, in, residual, 1, own, format);
      case reduce:
        return sparse_all_reduce(ctx, r.comm, r.p.l, plan, mask, in, all, format);
      case reduce_feedback:
        return sparse_all_reduce(ctx, r.comm, r.p.l, plan, mask, in, residual, 1, all, format);
      case gather:
        return sparse_all_gather(ctx, r.comm, r.p.l, plan, mask, own, dense, format,
                                 gather_mode::add, own_residual);
      case gather_in_place:
        return sparse_all_gather(ctx, r.comm, r.p.l, plan, mask, dense, format);
      case typed_scatter:
        return sparse_reduce_scatter(ctx, r.comm, r.p.l, plan, mask, in, own);
      case typed_scatter_feedback:
        return sparse_reduce_scatter(ctx, r.comm, r.p.l, plan, mask, in, residual, 1, own);
      case typed_reduce:
        return sparse_all_reduce(ctx, r.comm, r.p.l, plan, mask, in, residual, 1, all);
      default:
        return sparse_all_gather(ctx, r.comm, r.p.l, plan, mask, dense);
    }
  }
  [[nodiscard]] auto call(int f) {
    return [this, f] {
      enqueue(f);
      r.synchronize();
    };
  }
  //! The float buffers that a form takes.
  std::vector<std::span<float>*> buffers(int f) {
    if (f == gather_in_place || f == typed_gather) return {&dense};
    if (f == gather) return {&dense, &own, &own_residual};
    std::vector result = {&dense,
                          f == reduce || f == reduce_feedback || f == typed_reduce ? &all : &own};
    if (has_feedback(f)) result.push_back(&residual);
    return result;
  }
  //! Whether the form is refused, with this text and nothing changed, while `argument` is `wrong`.
  template <class T>
  bool refuses(int f, T& argument, std::type_identity_t<T> wrong, std::string_view text) {
    std::swap(argument, wrong);
    bool const refused = rejects(call(f), {text});
    std::swap(argument, wrong);
    return refused && untouched();
  }
  //! Whether no output was written, and the residual holds all of gradient + residual.
  bool nothing_lost(int f) {
    if (has_feedback(f)) {
      for (auto& x : residual) x -= 3;
    }
    return untouched();
  }
};

inline collective_problem small_problem() { return {{1100, 2}, 0.1}; }
inline void set_one_more_bit(mask_word& word) { word |= word + 1; }

TEST_CASE_TEMPLATE("every wrong length and every overlap is refused", Backend, COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.forms; ++f) {
      CAPTURE(f);
      for (auto* const buffer : m.buffers(f)) {
        auto const size = buffer->size();
        CHECK(
            m.refuses(f, *buffer, {buffer->data(), size - 1}, "expected " + std::to_string(size)));
        CHECK(
            m.refuses(f, *buffer, {buffer->data(), size + 1}, "expected " + std::to_string(size)));
        for (auto* const other : m.buffers(f)) {
          if (other->data() < buffer->data())
            CHECK(m.refuses(f, *buffer, {&other->back(), size}, "overlaps"));
        }
        CHECK(m.refuses(f, m.ctx.scratch, std::as_writable_bytes(*buffer), "overlaps"));
      }
      CHECK(m.refuses(f, m.ctx.scratch, std::as_writable_bytes(std::span(r.mask)),
                      "overlaps the mask"));
      CHECK(m.refuses(f, m.ctx.scratch, m.ctx.scratch.first(300), "needed"));
      CHECK(m.refuses(f, m.mask, m.mask.subspan(1), "number of words"));
      CHECK(m.refuses(f, m.plan, {}, "number of counts"));
      CHECK(m.refuses(f, m.plan.counts[1], -1, "count of -1"));
      CHECK(m.refuses(f, m.plan.counts[1], 525, "524 elements"));
      if (f < m.typed_scatter) CHECK(m.refuses(f, m.format, static_cast<wire>(4), "wire format"));
    }
    for (int f = 0; f < m.forms; ++f) CHECK_NOTHROW(m.call(f)());
  });
  with_rigs<Backend>(1, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.forms; ++f)
      CHECK(rejects(m.call(f), {"one shard per rank"}) == (f != m.typed_reduce));
  });
}

TEST_CASE_TEMPLATE("a mask that does not fit its plan is refused on all ranks", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    auto const word = r.mask[0];
    for (int f = 0; f < m.forms; ++f) {
      CAPTURE(f);
      for (auto const wrong : {word | (word + 1), word & (word - 1), ~mask_word{0}}) {
        CHECK(m.refuses(f, r.mask[0], wrong,
                        "bits in shard 0, expected " + std::to_string(m.plan.counts[0])));
      }
      CHECK(m.refuses(f, r.mask.back(), mask_word{1} << 63, "bit 575 of shard 1"));
    }
    CHECK_NOTHROW(m.call(m.reduce)());
  });
  layout const frozen(200, 2, {{"a", 0, 5, span_policy::frozen}, {"b", 5, 195}});
  with_rigs<Backend>(2, {frozen, 1}, [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.typed_scatter; ++f)
      CHECK(m.refuses(f, r.mask[0], r.mask[0] >> 1, "bit 4 of shard 0"));
  });
}

TEST_CASE_TEMPLATE("ranks whose masks or modes differ are told so, and lose nothing", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    CHECK(names_peer(1 - r.rank, m.call(r.rank == 0 ? m.gather : m.gather_in_place), {"mode"}));
    if (r.rank == 1) std::swap(r.mask[0], r.mask[1]);
    for (int f = 0; f < m.typed_scatter; ++f) {
      CAPTURE(f);
      CHECK(names_peer(1 - r.rank, m.call(f), {"another mask"}));
      CHECK(m.nothing_lost(f));
    }
  });
}

//! Runs body(rig) on two ranks, of which rank 1 then fails as after an uncaught error.
template <class Backend, class Body>
void until_rank_1_fails(Body const& body) {
  if (!Backend::has_ranks(2)) return;
  CHECK_THROWS_AS(with_rigs<Backend>(2, small_problem(),
                                     [&](auto& r) {
                                       body(r);
                                       if (r.rank == 1) throw std::runtime_error("refused");
                                     }),
                  std::runtime_error);
}

TEST_CASE_TEMPLATE("failure: one rank's wrong mask or length ends the call on its peer too",
                   Backend, COMMUNICATORS) {
  for (int f = 0; f < misuse_rig<Backend>::forms; ++f) {
    auto const wrong_mask = [&](auto& r) {
      CAPTURE(f);
      misuse_rig<Backend> m{r};
      if (r.rank == 1) {
        CHECK(m.refuses(f, r.mask[0], ~mask_word{0}, "bits in shard 0"));
      } else {
        CHECK(names_peer(1, m.call(f), {"refused"}));
        CHECK(m.nothing_lost(f));
      }
    };
    // A device takes part in the collective that it refuses, so the communicator survives.
    Backend::cuda ? with_rigs<Backend>(2, small_problem(), wrong_mask)
                  : until_rank_1_fails<Backend>(wrong_mask);
    until_rank_1_fails<Backend>([&](auto& r) {
      CAPTURE(f);
      misuse_rig<Backend> m{r};
      if (r.rank == 1) {
        CHECK(m.refuses(f, m.dense, m.dense.first(9), "is 9"));
      } else {
        CHECK(raises<peer_error>(m.call(f), {}));
        static_cast<void>(message_of<peer_error>([&] { r.synchronize(); }));  // drains the stream
        CHECK(m.nothing_lost(f));
      }
    });
  }
}

TEST_CASE_TEMPLATE("scratch memory serves one collective in flight", Backend, COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    auto handle =
        sparse_all_gather_start(m.ctx, r.comm, r.p.l, r.p.plan, r.mask, m.dense, wire::float32);
    for (int f = 0; f < m.forms; ++f) CHECK(rejects(m.call(f), {"in use"}));
    using ring = lagged_mask_allgather<typename Backend::communicator>;
    auto storage = r.upload(std::vector<mask_word>(at(ring::storage_words(r.p.l, 0))));
    ring masks(r.p.l, r.rank, 0, storage);
    CHECK(rejects([&] { masks.start(m.ctx, r.comm, 0); }, {"in use"}));
    CHECK(rejects([&] { scatter_selected(m.ctx, r.p.l, m.plan, m.mask, m.all, m.dense); },
                  {"in use"}));
    if constexpr (!Backend::cuda) {
      auto const score = [](std::int64_t) { return 1.0F; };
      CHECK(rejects(
          [&] { partitioned_topk_mask(m.ctx, r.p.l, r.p.l.plan(0.1), 0, score, masks.local(0)); },
          {"in use"}));
    }
    handle.wait(m.ctx);
    CHECK_NOTHROW(m.call(m.scatter)());
  });
}

TEST_CASE_TEMPLATE("all-reduces that are dropped, or finished out of order, lose nothing", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> a{r}, b{r};
    auto const start = [&](auto& m) {
      return sparse_all_reduce_start(m.ctx, r.comm, r.p.l, m.plan, m.mask, m.dense, m.residual, 1,
                                     m.all, m.format);
    };
    {
      auto first = start(a), second = start(b);
      auto const finish = [&] {
        (r.rank == 0 ? first : second).wait(a.ctx);
        r.synchronize();
      };
      CHECK(names_peer(1 - r.rank, finish, {"same order"}));
      first = std::move(second);  // drops one by assignment on rank 1, by destruction on rank 0
    }
    r.synchronize();
    CHECK(a.nothing_lost(a.reduce_feedback));
    CHECK(b.nothing_lost(b.reduce_feedback));
  });
}

TEST_CASE_TEMPLATE("lagged_mask_allgather refuses a mask that does not fit its plan", Backend,
                   COMMUNICATORS) {
  using ring = lagged_mask_allgather<typename Backend::communicator>;
  for (int const lag : {max_lag + 1, std::numeric_limits<int>::max()}) {
    layout const l(100, 1);
    CHECK(rejects([&] { ring(l, 0, lag, {}); }, {"the lag", "limit"}));
  }
  for (double const density : {0.1, 0.7}) {  // Elias-Fano, and plain bits
    with_rigs<Backend>(2, {{4096, 2}, density}, [](auto& r) {
      auto storage = r.upload(std::vector<mask_word>(at(ring::storage_words(r.p.l, 0))));
      ring masks(r.p.l, r.rank, 0, storage);
      auto const ctx = r.with_scratch(ring::scratch_bytes(r.p.l));
      auto const own = masks.local(0);
      auto const restore = [&] {
        std::copy_n(r.p.mask.begin() + r.rank * std::ssize(own), own.size(), own.begin());
      };
      auto const gather = [&] {
        masks.start(ctx, r.comm, 0, r.p.plan);
        masks.wait(ctx, 0);
        r.synchronize();
      };
      CHECK(rejects(gather, {"has 0 bits"}));
      std::ranges::fill(own, ~mask_word{0});
      CHECK(rejects(gather, {"has 2048 bits"}));
      restore();
      if (!Backend::cuda || r.rank == 1) set_one_more_bit(own.back());  // a device tells its peers
      CHECK((Backend::cuda && r.rank == 0 ? names_peer(1, gather, {"refused"})
                                          : rejects(gather, {"bits in shard"})));
      restore();
      CHECK(rejects([&] { masks.start(ctx, r.comm, 0, {}); }, {"number of counts"}));
      gather();
      CHECK(same_bits(masks.global(0), r.p.mask));
    });
  }
}

TEST_CASE_TEMPLATE("the fused overloads check masks, null pointers and overlaps", Backend,
                   COMMUNICATORS) {
  using memory_type = step_memory<typename Backend::context>;
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    typename Backend::buffer const memory(memory_type::bytes(r.p.l, r.rank, m.format));
    memory_type step(r.p.l, r.rank, m.format, {0.9F, 0.95F, 1e-8F}, memory.bytes());
    auto const ctx = r.with_scratch(memory_type::scratch_bytes(r.p.l));
    auto age = r.upload(std::vector<std::uint16_t>(m.n));
    auto const groups = r.upload(std::vector<group_arguments>(1));
    auto* residual = m.residual.data();
    owned_state state{m.own.data(), m.all.data(), age.data(), nullptr};
    auto weights = r.filled(r.p.l.size());
    auto const run = [&] {
      auto const now = step.next(ctx, r.mask.data(), m.plan);
      auto const received = sparse_reduce_scatter(ctx, r.comm, now, m.dense.data(), residual,
                                                  age.data(), step.buffers());
      single_buffer_moment_rebuild<adamw>(ctx, now, received, groups.data(), state, m.dense.data(),
                                          weights.data() + r.p.l.begin(r.rank),
                                          step.buffers().returned.data());
      sparse_all_gather(ctx, r.comm, now, step.buffers(), weights.data());
      r.synchronize();
    };
    for (auto const wrong : {mask_word{0}, ~mask_word{0}}) {
      r.mask[0] = wrong;
      CHECK(rejects(run, {"bits in shard 0"}));
    }
    r.mask[0] = r.p.mask[0];
    residual = nullptr;
    CHECK(rejects(run, {"residual is null"}));
    residual = m.dense.data() + 1;
    CHECK(rejects(run, {"residual overlaps gradient"}));
    CHECK(rejects([&] { static_cast<void>(step.next(ctx, r.mask.data(), {})); },
                  {"number of counts"}));
    r.synchronize();
    CHECK((m.untouched() && same_bits(weights, floats(m.n))));
    residual = m.residual.data();
    run();
    CHECK(std::ranges::count(weights, 0.0F) == r.p.l.size() - m.plan.total());
    state.v = nullptr;
    CHECK(rejects(run, {"v is null"}));
    r.synchronize();
  });
}

}  // namespace scape::testing
