// SPDX-License-Identifier: Apache-2.0

//! @file
//! The data-parallel matrix optimizer of the example basis_rotation.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <limits>
#include <memory>
#include <span>
#include <sstream>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "basis_rotation/sparse_matrix_optimizer.hpp"
#include "studies/basis_rotation/sparse_training.hpp"
#include "support/example_text.hpp"
#include "support/raises.hpp"

namespace {

using namespace basis_rotation;
using communicator = scape::thread_communicator;
using optimizer = sparse_matrix_optimizer<communicator>;
using floats = std::vector<float>;

struct sgd final : matrix_step {
  void step(std::span<float> weights, std::span<float const> gradient, float lr) override {
    for (std::size_t i = 0; i < weights.size(); ++i) weights[i] -= lr * gradient[i];
  }
};
matrix_step_pointer make_sgd(std::size_t) { return std::make_unique<sgd>(); }

constexpr std::size_t n = 100;
std::vector<scape::parameter_span> tensors() {
  return {{"a", 0, 30}, {"b", 30, 5, scape::span_policy::always}, {"c", 35, 65}};
}

//! Small integers, so that all sums are exact.
floats gradient_of(int rank, int step) {
  floats gradient(n);
  for (int i = 0; auto& g : gradient) g = static_cast<float>((++i * (step + 1) + 3 * rank) % 7 - 3);
  return gradient;
}

//! The weights of each rank after body(optimizer, weights, rank).
template <class Body>
std::vector<floats> on_ranks(int ranks, sync_options const& options, Body const& body) {
  std::vector<floats> weights(static_cast<std::size_t>(ranks), floats(n, 1));
  scape::run_threads(ranks, [&](communicator& comm) {
    optimizer opt({}, comm, tensors(), make_sgd, options);
    body(opt, weights[static_cast<std::size_t>(comm.rank())], comm.rank());
  });
  return weights;
}

sync_run small(char const* method) {
  return {.how = method_named(method),
          .shape = {.layers = 1, .width = 16, .heads = 2, .context = 16, .tied = false},
          .steps = 25,
          .warmup = 3,
          .refresh_interval = 4,
          .validation_rows = 16};
}

}  // namespace

TEST_CASE("at density 1 in float32, four ranks are bitwise one rank on the same global batch") {
  auto const text = scape::testing::example_text();
  for (auto const* method :
       {"1st-unilateral", "1st-bilateral", "2nd-unilateral", "2nd-bilateral", "muon"}) {
    auto const run = small(method);
    CAPTURE(run.how.name);
    auto const parallel = train_data_parallel(run, text);
    CHECK(parallel.weights == train_on_one_rank(run, text).weights);
    CHECK(parallel.bytes >= dense_bytes(run));
    CHECK(parallel.bytes < dense_bytes(run) * 102 / 100);
  }
}

TEST_CASE("with a tenth of the bytes the loss stays near the dense one") {
  auto const text = scape::testing::example_text();
  for (auto const* method : {"2nd-bilateral", "muon"}) {
    auto run = small(method);
    run.steps = 120;
    auto const dense = train_on_one_rank(run, text);
    run.density = 0.25;
    run.format = scape::wire::float4;
    auto const sparse = train_data_parallel(run, text);
    CHECK(sparse.bytes <= dense_bytes(run) / 10);
    CHECK(sparse.loss < dense.loss + 0.15);
    CHECK(sparse.loss < std::log(256.0) / 2);
  }
}

TEST_CASE("mixed and skewed data divide the same batch differently") {
  auto const text = scape::testing::example_text();
  auto run = small("muon");
  run.steps = 3;
  auto const alike = train_on_one_rank(run, text);
  run.data = rank_data::mixed;
  auto const mixed = train_on_one_rank(run, text);
  run.data = rank_data::skewed;
  auto const skewed = train_on_one_rank(run, text);
  CHECK(std::abs(mixed.loss - skewed.loss) < 1e-5);
  CHECK(std::abs(alike.loss - skewed.loss) > 1e-3);
  CHECK(mixed.weights != skewed.weights);  // sums in another order
  CHECK(train_data_parallel(run, text).weights == skewed.weights);
}

// On four ranks two shards are empty.
TEST_CASE("error feedback loses nothing of gradients and updates") {
  constexpr int busy = 6;
  for (int const ranks : {1, 2, 4}) {
    floats expected(n, 1);
    for (int k = 0; k < busy * ranks; ++k) {
      auto const gradient = gradient_of(k % ranks, k / ranks);
      for (std::size_t i = 0; i < n; ++i) expected[i] -= gradient[i] / static_cast<float>(ranks);
    }
    for (auto const format : {scape::wire::float32, scape::wire::float4}) {
      auto const train = [&](int steps) {
        return on_ranks(ranks, {.density = 0.25, .format = format},
                        [&](optimizer& opt, floats& weights, int rank) {
                          for (int step = 0; step < steps; ++step) {
                            opt.step(weights, step < busy ? gradient_of(rank, step) : floats(n),
                                     {.lr = 1});
                          }
                        });
      };
      auto const early = train(busy);
      CHECK(early[0] != expected);
      CHECK(early.back() == early[0]);
      for (auto const& weights : train(150)) CHECK(weights == expected);
    }
  }
}

TEST_CASE("one rank's unusable gradient makes all skip, and leaves no trace") {
  using limits = std::numeric_limits<float>;
  auto const train = [](bool spoil) {
    return on_ranks(2, {}, [&](optimizer& opt, floats& weights, int rank) {
      for (int step = 0; float const bad : {limits::quiet_NaN(), -limits::infinity(), 1e20F}) {
        auto gradient = gradient_of(rank, step);
        if (rank == 1) gradient[7] = bad;
        if (spoil) CHECK_FALSE(opt.step(weights, gradient, {.lr = 1}));
        CHECK(opt.step(weights, gradient_of(rank, step++), {.lr = 1}));
      }
    });
  };
  CHECK(train(true) == train(false));
}

TEST_CASE("divisor, clipping and weight decay") {
  auto const weights = on_ranks(2, {.density = 1, .format = scape::wire::float32, .max_norm = 5},
                                [](optimizer& opt, floats& own, int rank) {
                                  opt.step(own, floats(n, rank == 0 ? 2 : 6), {0.5F, 0.25F, 4});
                                });
  // The mean gradient is 1 everywhere, so its norm is 10.
  CHECK(weights[1] == floats(n, (1 - 0.5F * 0.25F) - 0.5F * 0.5F));
}

TEST_CASE("wrong arguments are refused before anything changes") {
  auto const weights = on_ranks(1, {}, [](optimizer& opt, floats& own, int) {
    CHECK_THROWS_AS(opt.step(own, floats(n - 1, 1), {.lr = 1}), std::invalid_argument);
    CHECK_THROWS_AS(opt.step(own, floats(n, 1), {.lr = NAN}), std::invalid_argument);
    CHECK_THROWS_AS(opt.step(own, floats(n, 1), {1, 0, 0}), std::invalid_argument);
  });
  CHECK(weights[0] == floats(n, 1));
  auto const nothing = [](auto&&...) {};
  CHECK_THROWS_AS(on_ranks(1, {.density = 2}, nothing), scape::argument_error);
  CHECK_THROWS_AS(on_ranks(1, {.ramp_steps = -1}, nothing), std::invalid_argument);
}

TEST_CASE("a rank that fails ends the others") {
  auto const body = [](optimizer& opt, floats& weights, int rank) {
    opt.step(weights, floats(n), {.lr = 1});
    if (rank == 1) throw std::range_error("broken");
    CHECK_THROWS_AS(opt.step(weights, floats(n), {.lr = 1}), scape::peer_error);
  };
  CHECK_THROWS_AS(on_ranks(3, {}, body), std::range_error);
}

namespace {

using scape::testing::raises;
using model = std::vector<support::tensor>;

//! On four ranks, each shard has a matrix, and the last one has two.
model matrices() {
  return {{"block0.a", 0, 6, 8},   {"block0.bias", 48, 1, 8}, {"block0.b", 56, 8, 6},
          {"block1.a", 104, 7, 7}, {"block1.b", 153, 5, 4},   {"block1.c", 173, 4, 5}};
}

step_factory steps_of(char const* method, model const& m = matrices()) {
  return [=](std::size_t i) { return make_step(method_named(method), m[i], {4}); };
}

//! One rank of a training whose gradients depend on the weights. Bases are refreshed in every
//! fourth step, the sparsity warm-up has 8 steps, and call 5 is skipped.
struct job {
  job(communicator& comm, step_factory const& make, model const& m = matrices(),
      sync_options const& options = {.density = 0.2, .ramp_steps = 8, .max_norm = 3})
      : rank(comm.rank()),
        weights(static_cast<std::size_t>(m.back().offset + m.back().length())),
        opt({}, comm, spans_of(m), make, options) {}

  job& train_until(std::int64_t calls) {
    for (auto call = opt.calls(); call < calls; ++call) {
      floats gradient(weights.size());
      for (std::size_t i = 0; i < gradient.size(); ++i) {
        auto const noise = support::uniform(seed + static_cast<std::uint64_t>(4 * call + rank), i);
        gradient[i] = weights[i] + 0.5F * weights[i / 2] - static_cast<float>(noise);
      }
      if (call == 5 && rank == 0) gradient[0] = NAN;
      CHECK(opt.step(weights, gradient, {.lr = 0.05F, .weight_decay = 0.1F}) == (call != 5));
    }
    return *this;
  }
  std::string save() {
    std::ostringstream out;
    opt.save(out, weights);
    return out.str();
  }
  void load(std::string const& state) {
    std::istringstream in(state);
    opt.load(in, weights);
  }
  bool refuses(std::string const& state, std::initializer_list<std::string_view> message) {
    return raises<scape::checkpoint_error>([&] { load(state); }, message);
  }

  static std::vector<scape::parameter_span> spans_of(model const& m) {
    std::vector<scape::parameter_span> spans;
    for (auto const& t : m) {
      spans.push_back({t.name, t.offset, t.length(),
                       t.rows == 1 ? scape::span_policy::always : scape::span_policy::sparse});
    }
    return spans;
  }

  int rank;
  std::uint64_t seed = 0;
  floats weights;
  optimizer opt;
};

}  // namespace

TEST_CASE("a run on four ranks that resumes after any step is bitwise the uninterrupted one") {
  constexpr int calls = 14;
  for (auto const* method : {"2nd-bilateral", "2nd-unilateral", "1st-bilateral", "1st-unilateral",
                             "muon", "adam", "nadam"}) {
    CAPTURE(std::string(method));
    scape::run_threads(4, [&](communicator& comm) {
      job whole(comm, steps_of(method)), saving(comm, steps_of(method));
      auto const end = whole.train_until(calls).save();
      for (int call = 0; call <= calls; ++call) {
        auto const state = saving.train_until(call).save();
        job fresh(comm, steps_of(method));
        std::ranges::fill(fresh.weights, NAN);
        for (auto* resumed : {&fresh, &whole}) {  // the second one rolls back
          resumed->load(state);
          CHECK(resumed->opt.calls() == call);
          CHECK(resumed->weights == saving.weights);
          CHECK(resumed->train_until(calls).save() == end);
        }
        CHECK(fresh.weights == whole.weights);
      }
      CHECK(saving.save() == end);
    });
  }
}

TEST_CASE("a checkpoint with empty shards resumes, also with other options and before other data") {
  scape::run_threads(4, [](communicator& comm) {
    model const one = {{"block0.a", 0, 6, 8}};
    auto const make = steps_of("2nd-bilateral");
    job first(comm, make, one), second(comm, make, one);
    job dense(comm, make, one, {.density = 1, .format = scape::wire::float32});
    std::istringstream in(first.train_until(3).save() + "more");
    second.opt.load(in, second.weights);
    CHECK(in.get() == 'm');
    CHECK(second.train_until(9).save() == first.train_until(9).save());
    dense.load(first.save());
    CHECK(dense.weights == first.weights);
    CHECK(dense.train_until(10).weights != first.train_until(10).weights);
  });
}

TEST_CASE("all ranks refuse one rank's bad state, and go on as if nothing had happened") {
  scape::run_threads(4, [](communicator& comm) {
    auto const make = steps_of("2nd-bilateral");
    job j(comm, make), undisturbed(comm, make), other_run(comm, make);
    other_run.seed = 1000;
    auto const older = j.train_until(2).save(), good = j.train_until(3).save();
    auto const before = j.train_until(7).save();
    auto const refuses = [&](std::string const& of_rank_3, std::string_view message) {
      return j.refuses(comm.rank() == 3 ? of_rank_3 : good, {"rank 3 ", message}) &&
             j.save() == before;
    };
    auto const state_of = [&](model const& m, step_factory const& steps) {
      return job(comm, steps, m).train_until(3).save();
    };
    CHECK(refuses("", "ends early"));
    CHECK(refuses(good.substr(0, good.size() - 1), "ends early"));
    CHECK(refuses("something else", "not a state of sparse_matrix_optimizer"));
    CHECK(refuses(std::string(good).replace(200, 4, "oops"), "checksum"));
    CHECK(refuses(older, "after 2 steps, and rank 0 after 3"));
    CHECK(refuses(other_run.train_until(3).save(), "another run"));
    CHECK(refuses(state_of(matrices(), steps_of("muon")), "no saved rotated_adam"));
    CHECK(refuses(state_of(matrices(), steps_of("1st-bilateral")), "the source"));

    auto m = matrices();
    std::swap(m[4].name, m[5].name);
    CHECK(refuses(state_of(m, make), "tensor 'block1.c' in place of 'block1.b'"));
    m = matrices();
    std::swap(m[5].rows, m[5].columns);  // after rank 3 has loaded its other matrix
    CHECK(refuses(state_of(m, steps_of("2nd-bilateral", m)), "tensor 'block1.c'"));
    ++m[5].rows;
    CHECK(refuses(state_of(m, steps_of("2nd-bilateral", m)), "length of tensor 'block1.c' is 24"));
    m.pop_back();
    CHECK(refuses(state_of(m, make), "number of tensors is 5"));

    CHECK(j.train_until(12).save() == undisturbed.train_until(12).save());
    CHECK(j.weights == undisturbed.weights);
  });
}

TEST_CASE("a state of another rank or number of ranks is refused") {
  std::string first;
  scape::run_threads(2, [&](communicator& comm) {
    auto const state = job(comm, steps_of("muon")).save();
    if (comm.rank() == 0) first = state;
  });
  for (int const ranks : {2, 3}) {
    scape::run_threads(ranks, [&](communicator& comm) {
      CHECK(job(comm, steps_of("muon"))
                .refuses(first, {ranks == 2 ? "the rank is 0" : "the number of ranks is 2"}));
    });
  }
}

TEST_CASE("every changed byte and every truncation of a state is refused") {
  scape::run_threads(1, [](communicator& comm) {
    model const tiny = {{"block0.a", 0, 2, 3}};
    job j(comm, steps_of("muon", tiny), tiny);
    auto const good = j.train_until(2).save(), before = j.train_until(3).save();
    for (std::size_t i = 0; i < good.size(); ++i) {
      CHECK(j.refuses(good.substr(0, i), {}));
      for (int const bit : {0, 7}) {
        auto changed = good;
        changed[i] = static_cast<char>(changed[i] ^ 1 << bit);
        CHECK(j.refuses(changed, {}));
      }
    }
    CHECK(j.save() == before);
    model const turned = {{"block0.a", 0, 3, 2}};
    CHECK(job(comm, steps_of("muon", turned), turned).refuses(good, {"rows is 2"}));
  });
}

TEST_CASE("matrix steps and streams that cannot save or load are refused") {
  struct saves_only : matrix_step {
    void step(std::span<float>, std::span<float const>, float) override {}
    void save_state(std::ostream& out) const override { out << 'x'; }
  };
  struct reads_nothing final : saves_only {
    void load_state(std::istream&) override {}
  };
  scape::run_threads(1, [](communicator& comm) {
    job old(comm, make_sgd), good(comm, steps_of("muon"));
    std::stringstream stream;
    CHECK(raises<scape::checkpoint_error>([&] { old.opt.save(stream, old.weights); },
                                          {"tensor 'block0.a'", "save_state"}));
    CHECK(stream.str().empty());
    CHECK(old.refuses(good.save(), {"save_state"}));
    job half(comm, [](std::size_t) { return std::make_unique<saves_only>(); });
    CHECK(half.refuses(half.save(), {"does not override load_state"}));
    job lazy(comm, [](std::size_t) { return std::make_unique<reads_nothing>(); });
    CHECK(lazy.refuses(lazy.save(), {"more or less than was saved"}));

    floats few(3);
    CHECK_THROWS_AS(good.opt.save(stream, few), std::invalid_argument);
    CHECK_THROWS_AS(good.opt.load(stream, few), std::invalid_argument);
    stream.setstate(std::ios::failbit);
    CHECK_THROWS_AS(good.opt.save(stream, good.weights), scape::checkpoint_error);
    CHECK_THROWS_AS(good.opt.load(stream, good.weights), scape::checkpoint_error);
  });
}

TEST_CASE("the manual's matrix step") {
  scape::run_threads(2, [](communicator& comm) {
    floats model_weights(n);
    floats const own_gradient(n, 1);
#include "rotation_1.inc"
    CHECK(model_weights == floats(n, -1.0F / 64));  // -0.1 / 8 and -0.1 / 6, quantized
  });
}
