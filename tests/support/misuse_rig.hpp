// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Wrong arguments for the collectives, and the checks that hold for every form of them.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "collective_rig.hpp"
#include "raises.hpp"

namespace scape::testing {

//! The forms of the collectives, and how each is called with the arguments of a misuse_rig.
struct wire_forms {
  enum form : int {
    scatter,
    scatter_feedback,
    reduce,
    reduce_feedback,
    gather,
    gather_in_place,
    forms
  };

  static bool has_feedback(int f) { return f == scatter_feedback || f == reduce_feedback; }
  template <class Rig>
  static void enqueue(Rig& m, int f) {
    std::span<float const> const in = m.dense;
    switch (f) {
      case scatter:
        return sparse_reduce_scatter(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.own, m.format);
      case scatter_feedback:
        return sparse_reduce_scatter(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.residual, 1,
                                     m.own, m.format);
      case reduce:
        return sparse_all_reduce(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.all, m.format);
      case reduce_feedback:
        return sparse_all_reduce(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.residual, 1, m.all,
                                 m.format);
      case gather:
        return sparse_all_gather(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, m.own, m.dense, m.format,
                                 gather_mode::add, m.own_residual);
      default:
        return sparse_all_gather(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, m.dense, m.format);
    }
  }
  //! The float buffers that a form takes.
  template <class Rig>
  static std::vector<std::span<float>*> buffers(Rig& m, int f) {
    if (f == gather_in_place) return {&m.dense};
    if (f == gather) return {&m.dense, &m.own, &m.own_residual};
    std::vector result = {&m.dense, f == reduce || f == reduce_feedback ? &m.all : &m.own};
    if (has_feedback(f)) result.push_back(&m.residual);
    return result;
  }
};

//! Valid arguments for every form of the collectives, which a case then spoils.
template <class Backend>
struct misuse_rig : wire_forms {
  explicit misuse_rig(collective_rig<Backend>& rank) : r(rank) {}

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

  [[nodiscard]] auto call(int f) {
    return [this, f] {
      enqueue(*this, f);
      r.synchronize();
    };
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

template <class Backend>
void check_lengths_and_overlaps() {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.forms; ++f) {
      CAPTURE(f);
      for (auto* const buffer : wire_forms::buffers(m, f)) {
        auto const size = buffer->size();
        CHECK(
            m.refuses(f, *buffer, {buffer->data(), size - 1}, "expected " + std::to_string(size)));
        CHECK(
            m.refuses(f, *buffer, {buffer->data(), size + 1}, "expected " + std::to_string(size)));
        for (auto* const other : wire_forms::buffers(m, f)) {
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
      CHECK(m.refuses(f, m.format, static_cast<wire>(4), "wire format"));
    }
    for (int f = 0; f < m.forms; ++f) CHECK_NOTHROW(m.call(f)());
  });
  with_rigs<Backend>(1, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.forms; ++f) CHECK(rejects(m.call(f), {"one shard per rank"}));
  });
}

template <class Backend>
void check_unfit_masks() {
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

template <class Backend>
void check_failure_of_one_rank() {
  for (int f = 0; f < wire_forms::forms; ++f) {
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

}  // namespace scape::testing
