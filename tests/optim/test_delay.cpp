// SPDX-License-Identifier: Apache-2.0
// What a step waits for, with and without a delay, and a delay's checkpoints and errors.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <future>
#include <mutex>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/gather.hpp>

#include "cases/delay.hpp"
#include "support/allocation_counter.hpp"
#include "support/raises.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::delays {
namespace {

using host_trainer = trainer<thread_backend, thread_communicator>;

sparse_optimizer_options with_buckets(int count) {
  return {.ramp_steps = 1, .max_norm = 30, .buckets = count};
}

TEST_CASE("a delayed step and the next backward pass return before a peer has begun that step") {
  for (int const count : {0, 3}) {
    std::promise<void> passed;
    thread_backend::ranks(2, [&, awaited = passed.get_future()](auto& comm) {
      auto const l = buckets::model_layout(2);
      host_trainer r(comm, l, delayed(with_buckets(count)));
      for (int t = 0; t < 3; ++t) r.step();
      if (comm.rank() == 1)
        CHECK(awaited.wait_for(std::chrono::seconds(30)) == std::future_status::ready);
      r.step();
      r.opt.set_arguments(arguments_at(4));
      if (count > 0)
        buckets::add_tensors(r.opt, r.opt.context(), r.gradient, buckets::backwards(l), false);
      CHECK(r.opt.report().step == 2);
      if (comm.rank() == 0) passed.set_value();
      r.step();
    });
  }
}

// With AVX2 a delayed step moves whole windows as vectors. An owner without delay never does.
TEST_CASE("a delay changes no bit of shards with many windows") {
  thread_backend::ranks(2, [](auto& comm) {
    layout const l(
        7001, 2,
        {{"first", 0, 1700}, {"frozen", 1700, 100, span_policy::frozen}, {"last", 1800, 5201}});
    for (int const count : {0, 3})
      check_against_serial<thread_backend>(comm, l, variants(count)[0]);
  });
}

TEST_CASE("between delayed steps the trainer may use the weights and the communicator") {
  thread_backend::ranks(3, [](auto& comm) {
    for (int const count : {0, 3}) {
      auto const l = buckets::model_layout(3);
      auto const o = delayed(with_buckets(count));
      host_trainer calm(comm, l, o), busy(comm, l, o);
      for (int t = 0; t < steps; ++t) {
        calm.step();
        busy.step();
        auto const kept = busy.read();
        std::ranges::fill(busy.weights, 7.0F);
        CHECK(gather(host_context{}, comm, comm.rank()) == std::vector{0, 1, 2});
        busy.weights = std::vector(kept);  // at another address
      }
      CHECK(same_bits(busy.read(), calm.read()));
    }
  });
}

TEST_CASE("a delay works on vectors of any length") {
  thread_backend::ranks(3, [](auto& comm) {
    for (std::int64_t const n : {1, 130, 70'001}) {
      for (int const count : {0, 1, 4})
        check_against_serial<thread_backend>(comm, {n, 3, {{"all", 0, n}}}, variants(count)[0]);
    }
  });
}

TEST_CASE("a delayed step that is skipped keeps the moments and the finite gradients") {
  constexpr std::int64_t n = 2000;
  for (int const count : {0, 3}) {
    std::mutex mutex;
    std::vector<double> lost(n);
    thread_backend::ranks(3, [&](auto& comm) {
      host_trainer r(comm, {n, 3, {{"all", 0, n}}},
                     {.ramp_steps = 0, .buckets = count, .delay = 1});
      for (int t = 0; t < 2; ++t) r.step();
      r.deliver();
      auto const copy = [](auto values) { return std::vector(values.begin(), values.end()); };
      auto const weights = r.read(), m = copy(r.opt.first_moment()), e = copy(r.opt.residual());
      auto const ages = copy(r.opt.ages());
      r.step(weights, 1);
      CHECK(r.opt.deliver(r.weights).skipped);
      CHECK(same_bits(r.weights, weights));
      CHECK(same_bits(r.opt.first_moment(), m));
      CHECK(same_bits(r.opt.ages(), ages));
      std::lock_guard const lock(mutex);
      for (std::size_t j = 0; j < lost.size(); ++j)
        lost[j] += e[j] + (comm.rank() == 1 ? 0 : 0.1 * r.gradient[j]) - r.opt.residual()[j];
    });
    CHECK(std::ranges::all_of(lost, [](double x) { return std::abs(x) < 1e-5; }));
  }
}

TEST_CASE("changes in flight reach a job with other ranks, buckets, wire format or delay") {
  constexpr std::int64_t n = 20'000;
  auto const model = [](int ranks) { return layout(n, ranks, {{"all", 0, n}}); };
  for (auto const residuals : {saved_residuals::per_rank, saved_residuals::mean}) {
    temporary_folder const folder;
    std::vector<float> saved, delivered;
    thread_backend::ranks(3, [&](auto& comm) {
      host_trainer r(comm, model(3), delayed(with_buckets(2)));
      for (int t = 0; t < 3; ++t) r.step();
      checkpoint_directory(folder.path).save(r.opt.context(), r.opt, r.weights, residuals);
      if (comm.rank() == 0) saved = r.read();
      r.deliver();
      if (comm.rank() == 0) delivered = r.read();
    });
    REQUIRE(!same_bits(saved, delivered));
    on_each_topology<thread_backend>([&]<class Ranks>(Ranks& ranks, int turn) {
      for (int const late : {0, 1}) {
        trainer<thread_backend, Ranks> r(ranks, model(ranks.size()),
                                         {.density = 0.05,
                                          .ramp_steps = 1,
                                          .format = wire::float32,
                                          .buckets = turn % 3,
                                          .delay = late});
        checkpoint_directory(folder.path).load(r.opt.context(), r.opt, r.weights);
        CHECK(same_bits(r.read(), late == 1 ? saved : delivered));
        r.step();
        CHECK(same_bits(r.read(), delivered) == (late == 1));
      }
    });
  }
}

TEST_CASE("a step without delay first applies the changes that a loaded stream had in flight") {
  thread_backend::ranks(2, [](auto& comm) {
    for (int const count : {0, 3}) {
      auto const l = buckets::model_layout(2);
      host_trainer late(comm, l, delayed(with_buckets(count))), plain(comm, l, with_buckets(count));
      for (int t = 0; t < 3; ++t) late.step();
      plain.load(late.saved(), late.read());
      plain.step();
      late.step();
      late.deliver();
      CHECK(same_bits(plain.read(), late.read()));
    }
  });
}

TEST_CASE("a rank that is lost during a delayed step fails the next one") {
  for (int const count : {0, 3}) {
    auto const run = [&](auto& comm) {
      host_trainer r(comm, buckets::model_layout(2), delayed(with_buckets(count)));
      for (int t = 0; t < 3; ++t) r.step();
      auto const state = r.saved();
      if (comm.rank() == 1) return;
      CHECK(names_peer(1,
                       [&] {
                         for (int t = 0; t < 2; ++t) r.step();
                       },
                       {"rank 1"}));
      CHECK(rejects([&] { r.deliver(); }, {"failed half-way"}));
      r.load(state, r.read());
      CHECK(same_bits(r.saved(), state));
    };
    static_cast<void>(message_of<peer_error>([&] { thread_backend::ranks(2, run); }));
  }
}

TEST_CASE("what a delay cannot honour is refused at the start") {
  thread_backend::ranks(2, [](auto& comm) {
    auto const l = buckets::model_layout(2);
    auto const refuses = [&](sparse_optimizer_options o, std::string const& cause) {
      o.ramp_steps = 5;
      return rejects([&] { host_trainer(comm, l, o).step(); }, {cause});
    };
    CHECK(refuses({.delay = 2}, "neither 0 nor 1"));
    CHECK(refuses({.delay_start = 3}, "needs delay"));
    CHECK(refuses({.delay = 1, .delay_start = -2}, "negative"));
    CHECK(refuses({.lag = 0, .delay = 1}, "lag of 1"));
    CHECK(refuses({.lag = 2, .delay = 1}, "lag of 1"));
    CHECK(refuses({.statistics = true, .delay = 1}, "statistics"));
    CHECK(refuses({.delay = comm.rank()}, "the delay of this rank"));
    CHECK(refuses({.delay = 1, .delay_start = comm.rank()}, "the delay_start of this rank"));
    host_trainer whole(comm, l, delayed(with_buckets(0))), parts(comm, l, delayed(with_buckets(2)));
    CHECK(rejects([&] { whole.opt.check(whole.opt.context(), whole.weights, whole.gradient); },
                  {"with delay"}));
    CHECK(rejects([&] { parts.opt.reduce(parts.opt.context()); }, {"with delay"}));
  });
}

TEST_CASE("a steady delayed step allocates nothing") {
  thread_backend::ranks(1, [](auto& comm) {
    for (int const count : {0, 3}) {
      host_trainer r(comm, {5000, 1, {{"all", 0, 5000}}}, delayed(with_buckets(count)));
      for (int t = 0; t < 3; ++t) r.step();
      auto const before = allocation_count.load();
      if (count > 0) r.opt.add_gradient(0, r.gradient);
      count > 0 ? r.opt.finish_step(r.weights) : r.opt.step(r.weights, r.gradient);
      r.opt.deliver(r.weights);
      auto const after = allocation_count.load();
      CHECK(after == before);
    }
  });
}

TEST_CASE("a delay takes at most one more byte per parameter at 10 %") {
  using optimizer = sparse_optimizer<adamw, thread_communicator>;
  constexpr std::int64_t n = 1 << 24;
  for (int const ranks : {2, 4, 16}) {
    for (int const count : {0, 1, 8}) {
      layout const l(n, ranks);
      auto const bytes = [&](sparse_optimizer_options const& o) {
        return optimizer::storage_bytes(l, o) + optimizer::scratch_bytes(l, o);
      };
      CHECK(bytes(delayed(with_buckets(count))) - bytes(with_buckets(count)) <= at(n));
    }
  }
}

TEST_CASE("values that travel beside the flags change no bit, whichever ranks send them so") {
  thread_backend::ranks(3, [](auto& comm) {
    for (int const chunks : {1, 2, 3}) {
      auto o = with_buckets(0);
      o.chunks = chunks;
      auto const l = buckets::model_layout(3);
      host_trainer near(comm, l, o), far(comm, l, o);
      for (int t = 0; t < 8; ++t) {
        detail::internals::of(near.opt).flag_wait_ms = 0;
        detail::internals::of(far.opt).flag_wait_ms = (t >> comm.rank() & 1) * 100;
        for (auto* const r : {&near, &far}) r->step(r->read(), t % 3 == 0 ? 0 : -1);
      }
      CHECK(same_bits(far.read(), near.read()));
      CHECK(same_bits(far.saved(), near.saved()));
    }
  });
}

}  // namespace
}  // namespace scape::testing::delays
