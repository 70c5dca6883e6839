// SPDX-License-Identifier: Apache-2.0
// What damping does to odd gradients, 16-bit weights and checkpoints, and what it refuses.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <numeric>
#include <vector>

#include <scape/checkpoint.hpp>

#include "cases/damped_passes.hpp"
#include "cases/damping.hpp"
#include "cases/rate_falls.hpp"
#include "cases/rate_jumps.hpp"
#include "cases/shares.hpp"
#include "support/allocation_counter.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::damping {
namespace {

template <class T = float>
using host_rig = damping_rig<thread_backend, thread_communicator, T>;
template <class T = float>
using host_trainer = delays::trainer<thread_backend, thread_communicator, T>;

constexpr std::int64_t side = 32, square_size = side * side;
constexpr sparse_optimizer_options recipe = {
    .max_norm = 30, .buckets = 2, .delay = 1, .damping = 4};

layout square() {
  return end_to_end({{.name = "square", .length = square_size, .columns = side}}, 1);
}

//! Orthogonal rows, of which the first two are scaled.
std::vector<float> hadamard(float first, float second, float others) {
  return make_vector(square_size, [&](std::int64_t e) {
    auto const scale = e < side ? first : e < 2 * side ? second : others;
    return std::popcount(at((e / side) & e)) % 2 == 0 ? scale : -scale;
  });
}
double norm_of(std::vector<float> const& x) {
  return std::sqrt(std::inner_product(x.begin(), x.end(), x.begin(), 0.0));
}
double kept_of(host_rig<>& rig, std::vector<float> const& x) {
  return norm_of(rig.damped(x)) / norm_of(x);
}

template <class Trainer>
void train_until(Trainer& r, std::int64_t end) {
  while (r.opt.calls() < end)
    step_with(r, sharp_gradient(r.opt.parameters(), r.opt.rank(), r.opt.calls()));
}

//! Of each matrix's first direction.
template <class Trainer>
std::vector<float> shares_of(Trainer& r) {
  auto const& damper = *detail::internals::part_state(r.opt).damping;
  std::vector<float> shares;
  for (auto const& m : damper.plan().matrices) {
    if (m.directions == 0) continue;
    shares.push_back(
        detail::basis_message(&damper.state()[damper.plan().header.current()], m).shares[0]);
  }
  return shares;
}

TEST_CASE("damping shrinks the leading singular values to the size of the others") {
  thread_backend::ranks(1, [](auto& comm) {
    host_rig<> rig(comm, square(), 4);
    for (int i = 0; i < 16; ++i) rig.learn(hadamard(16, 4, 1));
    CHECK(std::abs(16 * kept_of(rig, hadamard(1, 0, 0)) - 1) < 0.02);
    CHECK(std::abs(4 * kept_of(rig, hadamard(0, 1, 0)) - 1) < 0.02);
    CHECK(std::abs(kept_of(rig, hadamard(0, 0, 1)) - 1) < 0.02);
  });
}

TEST_CASE("a gradient of rank 1 keeps a 32nd of its length, and a spike is soon forgotten") {
  thread_backend::ranks(1, [](auto& comm) {
    host_rig<> rig(comm, square(), 4);
    rig.learn(make_vector(square_size, [](std::int64_t e) { return e % 2 == 0 ? 1e9F : -1e9F; }));
    for (int i = 0; i < 12; ++i) rig.learn(std::vector(square_size, 1.0F));
    CHECK(std::abs(32 * kept_of(rig, hadamard(1, 0, 0)) - 1) < 0.05);
    CHECK(kept_of(rig, hadamard(0, 0, 1)) <= 1);
  });
}

TEST_CASE("zero, huge and non-finite gradients leave a basis as it is, and do not spread") {
  using limits = std::numeric_limits<float>;
  thread_backend::ranks(1, [](auto& comm) {
    host_rig<> rig(comm, square(), 4), calm(comm, square(), 4);
    auto const x = hadamard(16, 4, 1);
    for (auto const odd : {0.0F, 1e-30F, limits::max(), limits::infinity(), limits::quiet_NaN()}) {
      rig.learn(hadamard(odd, 0, 0));
      rig.learn(x);
      calm.learn(x);
      CHECK(same_bits(rig.damped(x), calm.damped(x)));
    }
    auto spoiled = hadamard(1, limits::max(), 1);
    spoiled[3] = limits::quiet_NaN();
    CHECK(std::ranges::count_if(rig.damped(spoiled), [](float e) { return !std::isfinite(e); }) ==
          1);
  });
}

TEST_CASE("float16 is damped without a bias or an overflow") {
  thread_backend::ranks(1, [](auto& comm) {
    host_rig<> wide(comm, square(), 2);
    host_rig<float16> narrow(comm, square(), 2);
    auto const x = sharp_gradient(square(), 0, 0);
    wide.learn(x);
    narrow.learn(x);
    auto error = wide.damped(x);
    auto const size = norm_of(error);
    for (int step = 0; step < 256; ++step) {
      std::ranges::transform(error, narrow.damped(x, step), error.begin(),
                             [](float e, float y) { return e - y / 256; });
    }
    CHECK(norm_of(error) < 0x1p-14 * size);
    CHECK(std::isfinite(norm_of(narrow.damped(hadamard(65504, 65504, 65504)))));
  });
}

TEST_CASE("a pool's threads change no bit of damping") {
  thread_backend::ranks(1, [](auto& comm) {
    check_primitive<pooled_backend<3>>(
        comm,
        end_to_end({{.length = 100'000, .columns = 200},
                    {.length = 100'000, .columns = 200, .transposed = true}},
                   1),
        3);
    check_passes<pooled_backend<3>, float>(comm);
  });
}

//! Returns the rms distance of bfloat16 weights from float ones after 400 steps, in bfloat16's
//! ulps. A first step from weights of 0 leaves the boost at 1.
double rounding_drift(thread_communicator& comm, bool boosted) {
  sparse_optimizer_options const o{.density = 1, .format = wire::float8, .damping = 2};
  host_trainer<> wide(comm, square(), o);
  host_trainer<bfloat16> narrow(comm, square(), o);
  auto const run = [&](auto& r) {
    r.set_weights(std::vector(square_size, boosted ? 1.5F : 0));
    step_with(r, std::vector(square_size, 0.0F), {.lr = 2e-3F});
    r.set_weights(std::vector(square_size, 1.5F));
    for (int t = 0; t < 400; ++t) step_with(r, sharp_gradient(square(), 0, t), {.lr = 2e-3F});
    return r.read();
  };
  auto error = run(wide);
  std::ranges::transform(error, run(narrow), error.begin(), std::minus{});
  return norm_of(error) / side / 0x1p-7;
}

TEST_CASE("the owner keeps the rounding errors of damped 16-bit weights") {
  thread_backend::ranks(1, [](auto& comm) {
    CHECK(rounding_drift(comm, false) < 1.5);  // A random walk of roundings would reach 3.
    CHECK(rounding_drift(comm, true) < 2);     // The boost amplifies them along its directions.
  });
}

TEST_CASE("the damped rule follows its equations") {
  rule_scalars c(0.9F, 0.95F, 1e-8F, true);
  for (double const t : {26, 100, 1000}) {
    c.correct(static_cast<std::int64_t>(t));
    for (double const tau : {1, 2, 10, 26}) {
      float m = 0.5F, v = 2, w = 0;
      adamw::update(c, {.lr = 1}, static_cast<float>(-0.1 * tau), static_cast<float>(tau), m, v, w);
      auto const c1 = 1 / (1 - std::pow(0.9, t)), c2 = 1 / (1 - std::pow(0.95, t));
      auto const b1 = std::min(0.9 * std::pow(0.97, tau - 1), 1 - tau / (t * c1));
      auto const b2 = std::max(std::pow(0.95, tau), 0.95 - (tau - 1) * std::max(0.01, 2 / t));
      auto const s = std::pow(-1 - 0.5 * c1, 2) * (1 + b1) / 2;
      auto const first = b1 * 0.5 - (1 - b1), second = b2 * 2 + (1 - b2) * (1 + (tau - 1) * s);
      CHECK(double{m} == doctest::Approx(first));
      CHECK(double{v} == doctest::Approx(second));
      CHECK(double{w} == doctest::Approx(-tau * (5 * first * c1 - 3) / 8 / std::sqrt(second * c2)));
    }
  }
  float m = 0, v = 1, w = 0;
  adamw::update({0.97F, 0.95F, 1e-8F, true}, {.lr = 1}, 0.03F, 1, m, v, w);
  CHECK(double{w} == doctest::Approx(-0.88 * 0.03 - 0.12));
}

TEST_CASE("the weight decay of a step in flight outlives a change of ranks") {
  temporary_folder const folder;
  std::vector<float> delivered;
  for (int const size : {2, 3}) {
    thread_backend::ranks(size, [&](auto& comm) {
      host_trainer<> r(comm, varied_layout(size), recipe);
      checkpoint_directory files(folder.path);
      if (!files.load(r.opt.context(), r.opt, r.weights)) {
        train_until(r, 6);
        files.save(r.opt.context(), r.opt, r.weights);
      }
      r.deliver();
      if (size == 2 && comm.rank() == 0) delivered = r.read();
      if (size == 3) CHECK(same_bits(r.read(), delivered));
    });
  }
}

TEST_CASE("no damped step is dense, and the bases count as the mask's bytes") {
  for (int const block_length : {1, 16}) {
    for (int const count : {0, 3}) {
      regroups::witness weights;
      thread_backend::ranks(2, [&](auto& comm) {
        host_trainer<bfloat16> r(comm, matrix_layout(2, block_length),
                                 {.buckets = count, .damping = 4});
        train_until(r, 1);
        auto const first = r.opt.report();
        train_until(r, 6);
        CHECK(first.density == r.opt.report().density);
        CHECK(first.bytes.mask - r.opt.report().bytes.mask == (comm.rank() == 0 ? 128 : 96 + 144));
        weights.sees(0, r.read());
      });
    }
  }
}

TEST_CASE("large bases take turns, each once per interval") {
  std::vector<detail::damped_matrix> matrices(224);  // those of Llama-3-8B's layers
  for (std::int64_t i = 0; i < 224; ++i)
    matrices[at(i)] = {i << 26, 512, i % 7 == 6 ? 14336 : 4096, 8};
  for (int const ranks : {2, 16, 64}) {
    detail::damping_plan const plan(matrices, ranks);
    for (std::int64_t const first : {0, 32, 64, 128, 256}) {
      auto const interval = detail::refresh_interval(first);
      std::vector<int> refreshes(matrices.size());
      for (auto step = first; step < first + interval; ++step) {
        auto const turn = plan.turn_at(step);
        if (!turn) continue;
        CHECK_FALSE(detail::observes_at(step + 1));
        std::int64_t bytes = 0;
        for (auto count = refreshes.begin(); auto const& m : plan.matrices) {
          auto const due = plan.messages_of(static_cast<int>(m.observer), *turn);
          int const is_due = m.message >= due.begin && m.message < due.end ? 1 : 0;
          *count++ += is_due;
          bytes += is_due * m.message_bytes();
        }
        if (first >= 128) CHECK(bytes < plan.header.message_bytes / 5);
      }
      CHECK(refreshes == std::vector(matrices.size(), 1));
    }
  }
}

TEST_CASE("a run in which a rank has no share resumes bitwise, also between two refreshes") {
  std::vector<double> const shares = {1, 0, 4};
  thread_backend::ranks(3, [&](auto& comm) {
    auto const l = matrix_layout(3);
    host_trainer<> straight(comm, l, recipe), resumed(comm, l, recipe);
    auto const train = [&](auto& r, std::int64_t end) {
      while (r.opt.calls() < end) {
        auto const own = sharp_gradient(l, comm.rank(), r.opt.calls());
        step_with_shares(r, comm.rank() == 1 ? std::vector<float>(own.size()) : own, shares);
      }
    };
    train(straight, 35);
    auto const saved = straight.saved();
    auto const weights = straight.read();
    train(straight, 40);
    straight.deliver();
    straight.opt.synchronize();
    resumed.load(saved, weights);
    train(resumed, 40);
    resumed.deliver();
    CHECK(same_bits(resumed.read(), straight.read()));
    CHECK(std::ranges::min(shares_of(straight)) > 0);
  });
}

TEST_CASE("invalid shares are refused") {
  thread_backend::ranks(1, [](auto& comm) {
    host_trainer<> r(comm, square(), recipe);
    auto const refuses = [&](std::vector<double> const& shares, char const* why) {
      return rejects([&] { r.opt.set_arguments({.shares = shares}); }, {why});
    };
    CHECK(refuses({1, 1}, "number of shares"));
    CHECK(refuses({-1}, "negative"));
    CHECK(refuses({std::numeric_limits<double>::quiet_NaN()}, "not finite"));
    CHECK(refuses({0}, "sum of the shares"));
    r.opt.add_gradient(0, r.gradient, /*last=*/false);
    CHECK(refuses({2}, "within a step"));
  });
}

TEST_CASE("what was observed since the last refresh is in a checkpoint") {
  temporary_folder const folder;
  thread_backend::ranks(3, [&](auto& comm) {
    host_trainer<> straight(comm, matrix_layout(3), recipe),
        resumed(comm, matrix_layout(3), recipe);
    checkpoint_directory files(folder.path);
    train_until(straight, 35);
    files.save(straight.opt.context(), straight.opt, straight.weights);
    train_until(straight, 40);
    straight.deliver();
    REQUIRE(files.load(resumed.opt.context(), resumed.opt, resumed.weights));
    train_until(resumed, 40);
    resumed.deliver();
    CHECK(same_bits(resumed.read(), straight.read()));
  });
}

TEST_CASE("bases outlive other ranks, nodes and directions, and begin in a state without any") {
  for (auto const residuals : {saved_residuals::per_rank, saved_residuals::mean}) {
    temporary_folder const folder;
    regroups::witness weights;
    int stage = 0;
    // Returns the shares that it has loaded.
    auto const go_on = [&]<class Ranks>(Ranks& ranks, int directions) {
      auto o = recipe;
      o.damping = directions;
      o.ramp_steps = 0;
      o.delay = stage > 0 ? 1 : 0;
      delays::trainer<thread_backend, Ranks> r(ranks, matrix_layout(ranks.size()), o);
      checkpoint_directory files(folder.path);
      CHECK(files.load(r.opt.context(), r.opt, r.weights).has_value() == (stage > 0));
      auto loaded = directions > 0 ? shares_of(r) : std::vector<float>();
      train_until(r, r.opt.calls() + (stage == 0 ? 257 : 9));
      files.save(r.opt.context(), r.opt, r.weights, residuals);
      weights.sees(stage, r.read());
      return loaded;
    };
    thread_backend::ranks(2, [&](auto& comm) { go_on(comm, 0); });
    ++stage;
    thread_backend::ranks(3, [&](auto& comm) { CHECK(std::ranges::max(go_on(comm, 4)) == 0); });
    ++stage;
    thread_backend::ranks(4, [&](auto& job) {
      auto nodes = split(job, 2);
      CHECK(std::ranges::min(go_on(nodes, 2)) > 0.5F);
    });
    ++stage;
    thread_backend::ranks(5, [&](auto& comm) { CHECK(std::ranges::min(go_on(comm, 8)) > 0.5F); });
    ++stage;
    thread_backend::ranks(2, [&](auto& comm) { go_on(comm, 0); });
  }
}

TEST_CASE("a crafted table of bases is refused or harmless") {
  detail::damping_plan const plan({{0, 8, 8, 2}}, 1);
  detail::reshard_run const all{0, 0, 0, 0, 64};
  int refused = 0;
  for (std::size_t offset = 0; offset < plan.header.current(); offset += sizeof(std::int64_t)) {
    for (auto const value :
         {std::int64_t{-1}, std::int64_t{33}, std::numeric_limits<std::int64_t>::max()}) {
      auto section = plan.first_state();
      std::memcpy(&section[offset], &value, sizeof(value));
      try {
        detail::stored_damping<>({"load", 0, 1}, plan, 0).add(section, {&all, 1}, 0, true);
      } catch (checkpoint_error const&) {
        ++refused;
      }
    }
  }
  CHECK(refused == 40);  // all that could lead out of the section, and invalid decays and boosts
}

TEST_CASE("damping refuses a layout without shapes, and calls out of order") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const make = [&](layout const& l, int directions) {
      return [&comm, l, directions] { host_trainer<> const r(comm, l, {.damping = directions}); };
    };
    CHECK(rejects(make({100, 1}, 8), {"'parameters'", "parameter_span::columns"}));
    CHECK(rejects(make(end_to_end({{.length = 90, .columns = 9}, {.length = 10}}, 1), 8),
                  {"the span at offset 90", "bias"}));
    CHECK(rejects(make(end_to_end({{.length = 9, .policy = span_policy::always}}, 1), 8),
                  {"no span"}));
    CHECK(rejects(make(end_to_end({{.length = 100, .columns = 7}}, 1), 8), {"100", "7 columns"}));
    for (int const rows : {-1, 3}) {
      CHECK(rejects(make(end_to_end({{.length = 100, .columns = 10, .rows = rows}}, 1), 8),
                    {"whole matrices"}));
    }
    CHECK(rejects(make(square(), -2), {"damping is negative"}));
    CHECK(rejects(make(square(), 33), {"damping", "32"}));

    host_rig<> rig(comm, square(), 2);
    CHECK(rejects([&] { rig.damper.observe({}, std::vector<float>(3)); }, {"length", "1024"}));
    CHECK(rejects([&] { rig.damper.damp_change({}, rig.values, 0); }, {"begin_change()"}));
    CHECK(rejects([&] { rig.damper.damp_change({}, rig.values, 0, {}, rig.values); }, {"a copy"}));
    rig.damper.refresh({}, comm);
    CHECK(rejects([&] { rig.damper.refresh({}, comm); }, {"adopt()"}));
    rig.damper.begin_change({}, rig.values);
    CHECK(rejects([&] { rig.damper.adopt({}); }, {"damp_change()"}));
    std::vector<group_arguments> const two(2);
    CHECK(rejects([&] { rig.damper.damp_change({}, rig.values, 0, two); }, {"number of group"}));
  });
  thread_backend::ranks(2, [](auto& comm) {
    host_trainer<> r(comm, matrix_layout(2), {.damping = 1 + comm.rank()});
    CHECK(rejects([&] { r.step(); }, {"damping", "differ"}));
  });
}

TEST_CASE("damping allocates nothing in a step, and takes at most 0.22 bytes per parameter") {
  thread_backend::ranks(1, [](auto& comm) {
    host_trainer<> r(comm, square(), {.damping = 8});
    train_until(r, 2);
    auto const before = allocation_count.load();
    for (int t = 0; t < 2; ++t) r.enqueue();
    auto const after = allocation_count.load();
    CHECK(after == before);
  });
  using optimizer = sparse_optimizer<adamw, thread_communicator>;
  auto const l =
      end_to_end(std::vector<parameter_span>(8, {.length = 1 << 20, .columns = 1024}), 2);
  auto const bytes = [&](int directions) {
    sparse_optimizer_options const o{
        .ramp_steps = 100, .buckets = 4, .delay = 1, .damping = directions};
    return optimizer::storage_bytes(l, o) + optimizer::scratch_bytes(l, o);
  };
  CHECK(bytes(8) - bytes(0) <= at(l.size() * 22 / 100));
}

}  // namespace
}  // namespace scape::testing::damping
