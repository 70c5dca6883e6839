// SPDX-License-Identifier: Apache-2.0

//! @file
//! The runs in fixtures/<release>/cpp resume with the state that their release recorded, and
//! continue as they did there. fixtures/README.md says how a release adds its own.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <functional>
#include <latch>
#include <numeric>
#include <span>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>

#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::released_runs {
namespace {

namespace fs = std::filesystem;
using floats = std::vector<float>;
using flat_optimizer = owning_optimizer<adamw, thread_communicator>;
constexpr float lr = 2e-3F;
constexpr int later_steps = 6;

fs::path folder_of(std::string const& name) {
  return fs::path(__FILE__).parent_path() / "../fixtures" / name;
}

//! Fills the arrays in their order from a file, which must hold nothing else.
void read_arrays(fs::path const& file, std::vector<std::span<std::byte>> const& arrays) {
  std::ifstream in(file, std::ios::binary);
  for (auto const array : arrays) in.read(reinterpret_cast<char*>(array.data()), std::ssize(array));
  REQUIRE(in.good());
  REQUIRE(in.peek() == std::ifstream::traits_type::eof());
}

double l1_distance(floats const& a, floats const& b) {
  double sum = 0;
  for (std::size_t j = 0; j < a.size(); ++j) sum += double{std::abs(a[j] - b[j])};
  return sum;
}

//! What a run reports from its checkpoint on. A release recorded some of these members.
struct record {
  floats saved, delivered;  //!< The weights before and after the update in flight arrives.
  floats next, later;       //!< The weights after one step and after `later_steps` steps.
  //! The sums of |m|, v, the ages, |the weights' quantization error| and the mean residual.
  std::array<double, 5> totals{};
};
enum total { first_total, second_total, age_total, error_total, residual_total };

//! The errors allowed in a record's weights, as fractions of the distance that they moved in the
//! release. Frozen weights have an error of 1.
struct bounds {
  double delivered, next, later;
};

//! The model and the gradients that a release trained with, and the content of its `expected`.
struct problem {
  std::int64_t size;
  std::vector<parameter_span> tensors;
  std::vector<floats record::*> weights{&record::saved, &record::later};
  std::vector<std::size_t> totals{};
  int saved_at = 30, microbatches = 1;
  bool sharp = false;  //!< All rows pull one way, so a step without damping's bases goes too far.
  bool boosted = false;
  bool totals_follow_delivery = false;
  float weight_decay = 0;
  //! Other shards or residuals than the release's select other masks.
  bounds same_masks{0, 0.02, 0.02}, other_masks{0, 0.05, 0.2};

  [[nodiscard]] float gradient(float weight, std::int64_t index, std::int64_t step,
                               int rank) const {
    auto const phase = static_cast<double>(index + 7 * step + std::int64_t{3} * rank);
    if (!sharp) return weight - 1 + 0.3F * std::sin(static_cast<float>(phase));
    return static_cast<float>(double{weight - 4} + 0.5 * std::sin(index * index) +
                              0.1 * std::sin(phase));
  }
  [[nodiscard]] std::vector<std::span<std::byte>> stored_parts(record& r) const {
    std::vector<std::span<std::byte>> parts;
    for (auto const member : weights) {
      (r.*member).resize(static_cast<std::size_t>(size));
      parts.push_back(std::as_writable_bytes(std::span(r.*member)));
    }
    for (auto const i : totals) parts.push_back(std::as_writable_bytes(std::span(&r.totals[i], 1)));
    return parts;
  }
};

struct run {
  std::string name;
  wire format = wire::float4, residual_format = wire::float32;
  int damping = 0, delay = 0, buckets = 0;
  int damped_ramp_steps = -1;  //!< An undamped run has a warm-up of 8 steps.
  int ranks = 2;               //!< The number of ranks on which the release continued.
  layout_options shards{};

  [[nodiscard]] bool is(char const* kind) const { return name.ends_with(kind); }
};

//! One rank of a run.
struct job {
  problem const& p;
  sparse_optimizer_options const& options;
  thread_communicator& comm;
  flat_optimizer opt;
  floats weights = floats(static_cast<std::size_t>(p.size));

  void add_gradients(int microbatch) {
    auto const tensors = opt.parameters().spans();
    for (auto t = tensors.size(); t-- > 0;) {
      // The run with microbatches numbered the elements of each tensor from the microbatch on.
      auto const first = p.microbatches > 1 ? microbatch : tensors[t].offset;
      auto const g = gradient(tensors[t].offset, tensors[t].length, first);
      opt.add_gradient(static_cast<std::int64_t>(t), std::span(g),
                       microbatch + 1 == p.microbatches);
    }
  }
  [[nodiscard]] floats gradient(std::int64_t offset, std::int64_t length,
                                std::int64_t index) const {
    floats g(weights.begin() + offset, weights.begin() + offset + length);
    for (auto& x : g) x = p.gradient(x, index++, opt.calls(), comm.rank());
    return g;
  }
  void train(int until) {
    while (opt.calls() < until) {
      opt.set_arguments({.lr = lr,
                         .weight_decay = p.weight_decay,
                         .gradient_divisor = static_cast<float>(p.microbatches)});
      if (options.buckets == 0) {
        opt.step(weights, gradient(0, p.size, 0));
        continue;
      }
      for (int microbatch = 0; microbatch < p.microbatches; ++microbatch) add_gradients(microbatch);
      opt.finish_step(weights);
    }
  }
  std::array<double, 5> totals() {
    opt.synchronize();
    std::array<double, 5> sums{};
    for (double const x : opt.first_moment()) sums[first_total] += std::abs(x);
    for (double const x : opt.second_moment()) sums[second_total] += x;
    for (double const x : opt.ages()) sums[age_total] += x;
    for (double const x : opt.weight_residual()) sums[error_total] += std::abs(x);
    if (options.residual_format == wire::bfloat16) {
      for (auto const x : opt.residual<bfloat16>())
        sums[residual_total] += double{static_cast<float>(x)};
    } else {
      for (double const x : opt.residual()) sums[residual_total] += x;
    }
    sums[residual_total] /= comm.size();
    for (auto& sum : sums) {
      auto const all = gather(opt.context(), comm, sum);
      sum = std::reduce(all.begin(), all.end());
    }
    return sums;
  }
  record go_on() {
    auto const after = [&](int steps) {
      train(p.saved_at + steps);
      opt.deliver(weights);
      return weights;
    };
    record r;
    r.saved = weights;
    r.totals = totals();
    r.delivered = after(0);
    if (p.totals_follow_delivery) r.totals = totals();
    if (std::ranges::count(p.weights, &record::next) > 0) r.next = after(1);
    r.later = after(later_steps);
    return r;
  }
};

void on_ranks(int ranks, problem const& p, run const& r, sparse_optimizer_options options,
              std::function<void(job&)> const& body) {
  options.format = r.format;
  options.residual_format = r.residual_format;
  options.buckets = r.buckets;
  options.damping = r.damping;
  options.delay = r.delay;
  options.ramp_steps = r.damping > 0 ? r.damped_ramp_steps : 8;
  if (r.delay == 0) options.delay_start = -1;
  auto const l =
      p.tensors.empty() ? layout(p.size, ranks) : layout(p.size, ranks, p.tensors, r.shards);
  thread_backend::ranks(ranks, [&](thread_communicator& comm) {
    job j{p, options, comm, make_optimizer<adamw>(comm, l, options)};
    body(j);
  });
}

//! A private copy of a fixture's checkpoint directory, so that no test can change the original.
struct directory_copy : temporary_folder {
  explicit directory_copy(std::string const& name) {
    fs::copy(folder_of(name) / "directory", path, fs::copy_options::recursive);
  }
};

void write_record(job& j, run const& r) {
  auto got = j.go_on();
  if (j.comm.rank() != 0) return;
  std::ofstream out(folder_of(r.name) / "expected", std::ios::binary);
  for (auto const part : j.p.stored_parts(got)) {
    out.write(reinterpret_cast<char const*>(part.data()), std::ssize(part));
  }
}

void write_run(problem const& p, run const& r, sparse_optimizer_options const& options) {
  on_ranks(r.ranks, p, r, options, [&](job& j) {
    j.train(p.saved_at);
    auto const residuals = r.is("mean") ? saved_residuals::mean : saved_residuals::per_rank;
    checkpoint_directory(folder_of(r.name) / "directory")
        .save(j.opt.context(), j.opt, j.weights, residuals);
    write_record(j, r);
  });
}

//! Trains with an extra rank, which aborts. The survivors save, restart, and record their run.
void write_failed_run(problem const& p, run const& r, sparse_optimizer_options const& options) {
  std::latch trained(r.ranks + 1);
  auto const lose_a_rank = [&](job& j) {
    j.train(p.saved_at);
    j.opt.synchronize();
    trained.arrive_and_wait();
    if (j.comm.rank() == r.ranks) {
      j.comm.abort("the fixture loses this rank");
      return;
    }
    CHECK_THROWS_AS(j.train(p.saved_at + 1), peer_error);
    checkpoint_directory(folder_of(r.name) / "directory").save(j.opt.context(), j.opt, j.weights);
  };
  CHECK_THROWS_AS(on_ranks(r.ranks + 1, p, r, options, lose_a_rank), peer_error);
  directory_copy const copy(r.name);
  on_ranks(r.ranks, p, r, options, [&](job& j) {
    checkpoint_directory(copy.path).load(j.opt.context(), j.opt, j.weights);
    write_record(j, r);
  });
}

record recorded(problem const& p, std::string const& name) {
  record want;
  read_arrays(folder_of(name) / "expected", p.stored_parts(want));
  if (want.delivered.empty()) want.delivered = want.saved;
  return want;
}

void check_resumed(job& j, run const& r, fs::path const& directory, record const& want) {
  INFO(r.name, " on ", j.comm.size(), " ranks");
  auto const loaded = checkpoint_directory(directory).load(j.opt.context(), j.opt, j.weights);
  CHECK(j.opt.calls() == j.p.saved_at);
  CHECK((loaded && loaded->lost == (r.is("failed") ? std::vector{2} : std::vector<int>{})));
  auto const got = j.go_on();
  CHECK(got.saved == (r.delay > 0 ? want.saved : want.delivered));
  for (auto const i : j.p.totals) {
    bool const rounded = i == residual_total && r.residual_format == wire::bfloat16;
    CHECK(got.totals[i] == doctest::Approx(want.totals[i]).epsilon(rounded ? 1e-2 : 1e-5));
  }
  auto const bound = j.comm.size() == r.ranks && !r.is("mean") ? j.p.same_masks : j.p.other_masks;
  CHECK(l1_distance(got.delivered, want.delivered) <=
        bound.delivered * l1_distance(want.saved, want.delivered));
  auto const error_in = [&](floats record::*weights) {
    auto moved = got.*weights;  // These get the release's delivered update, to compare later ones.
    for (std::size_t i = 0; i < moved.size(); ++i) moved[i] += want.delivered[i] - got.delivered[i];
    return l1_distance(moved, want.*weights) / l1_distance(want.delivered, want.*weights);
  };
  if (!want.next.empty()) CHECK(error_in(&record::next) < bound.next);
  CHECK(error_in(&record::later) < bound.later);
}

//! Returns the total magnitude of the ranks' residuals after the checkpoint's next step, unclipped.
double next_residual(int ranks, problem const& p, run r, sparse_optimizer_options options,
                     fs::path const& directory) {
  std::atomic<double> total = 0;
  options.max_norm = 0;
  r.residual_format = wire::float32;
  on_ranks(ranks, p, r, options, [&](job& j) {
    checkpoint_directory(directory).load(j.opt.context(), j.opt, j.weights);
    j.train(p.saved_at + 1);
    j.opt.synchronize();
    for (auto const& span : p.tensors) {
      if (span.columns == 1) continue;
      for (double const x :
           j.opt.residual().subspan(detail::at(span.offset), detail::at(span.length)))
        total += std::abs(x);
    }
  });
  return total;
}

//! The next gradient is damped. An undamped optimizer shows what a loss of the bases does.
void check_stored_bases(problem const& p, run const& r, sparse_optimizer_options const& options,
                        fs::path const& directory) {
  auto undamped = r;
  undamped.damping = undamped.delay = 0;
  for (int const ranks : {r.ranks, r.ranks + 1}) {
    CHECK(3 * next_residual(ranks, p, r, options, directory) <
          next_residual(ranks, p, undamped, options, directory));
  }
}

//! Resumes each run on its own number of ranks and on one more, there also without the delay.
void check_runs(problem const& p, sparse_optimizer_options const& options,
                std::vector<run> const& runs) {
  // NOLINTNEXTLINE(concurrency-mt-unsafe): no other thread runs yet
  bool const writes = std::getenv("SCAPE_WRITE_FIXTURES") != nullptr;
  for (auto r : runs) {
    INFO(r.name);
    if (writes && fs::create_directories(folder_of(r.name))) {
      r.is("failed") ? write_failed_run(p, r, options) : write_run(p, r, options);
    }
    auto const want = recorded(p, r.name);
    directory_copy const copy(r.name);
    // The step that "sums" has in flight was skipped.
    bool const delays = r.delay > 0 && p.saved_at > r.damped_ramp_steps;
    CHECK((want.saved != want.delivered) == (delays && !r.is("sums")));
    auto const resume = [&](job& j) { check_resumed(j, r, copy.path, want); };
    for (int const ranks : {r.ranks, r.ranks + 1}) on_ranks(ranks, p, r, options, resume);
    if (p.boosted) check_stored_bases(p, r, options, copy.path);
    if (r.delay == 0 || p.sharp) continue;
    r.delay = 0;
    on_ranks(r.ranks + 1, p, r, options, resume);
  }
}

std::vector<parameter_span> two_matrices_and_a_norm(int first, int second, int norm) {
  return {
      {.name = "w1", .offset = 0, .length = first},
      {.name = "w2", .offset = first, .length = second},
      {.name = "norm", .offset = first + second, .length = norm, .policy = span_policy::always}};
}

//! The problem since 0.6.0. At step 61, new bases are in flight, and momentum decays alike in all
//! these releases.
problem steady_drift(std::vector<parameter_span> const& tensors) {
  return {.size = tensors.back().offset + tensors.back().length,
          .tensors = tensors,
          .weights = {&record::saved, &record::delivered, &record::next, &record::later},
          .totals = {first_total, second_total, age_total, error_total, residual_total},
          .saved_at = 61,
          .sharp = true,
          .weight_decay = 0.1F,
          .same_masks = {0.02, 0.02, 0.02},
          .other_masks = {0.02, 0.3, 0.5}};
}

//! 0.7.0 and 0.8.0 boosted the sharp directions beyond today's bound, so their weights moved
//! farther, and have up to this error. A lost basis shows in the residual instead.
problem boosted(problem p, double error) {
  p.boosted = true;
  p.same_masks = {error, error, error};
  p.other_masks = {error, std::max(error, p.other_masks.next),
                   std::max(error, p.other_masks.later)};
  return p;
}

//! No smaller matrix gets 8 directions.
problem square_matrix(int saved_at) {
  auto p = steady_drift({{.name = "square", .offset = 0, .length = 1024, .columns = 32},
                         {.name = "vector", .offset = 1024, .length = 32, .columns = 1}});
  p.saved_at = saved_at;
  return p;
}

TEST_CASE("runs since eb4fdb1 resume: the recipe, while damping fades in and with the delay") {
  auto const recipe = [](std::string const& name) {
    return run{.name = name, .damping = 8, .delay = 1, .damped_ramp_steps = 64};
  };
  check_runs(square_matrix(45), {.max_norm = 1}, {recipe("22f0ee2/cpp/warm-up")});
  check_runs(square_matrix(93), {.max_norm = 1}, {recipe("22f0ee2/cpp/recommended")});
  check_runs(boosted(square_matrix(45), 0.85), {.max_norm = 1}, {recipe("eb4fdb1/cpp/warm-up")});
  check_runs(boosted(square_matrix(93), 0.85), {.max_norm = 1},
             {recipe("eb4fdb1/cpp/recommended")});
}

TEST_CASE("a run of 22f0ee2 resumes: the recipe adaptive, with a new density in each step") {
  constexpr std::array levels{0.25, 0.125, 0.1875};
  std::vector<double> densities(128);
  for (std::size_t step = 0; step < densities.size(); ++step)
    densities[step] = levels[step % levels.size()];
  auto p = square_matrix(93);
  p.other_masks.next = p.other_masks.later;  // With so few blocks, other shards matter at once.
  check_runs(p, {.density = 0.25, .max_norm = 1, .least_density = 0.046875, .densities = densities},
             {{.name = "22f0ee2/cpp/adaptive",
               .format = wire::ternary,
               .damping = 8,
               .delay = 1,
               .damped_ramp_steps = 16,
               .shards = {.balance = 0.25, .block_length = 16}}});
}

TEST_CASE("runs of d12e4ed and ded3a56 resume: the recommended settings, in formats 18 and 14") {
  check_runs(boosted(square_matrix(61), 0.6), {.max_norm = 1},
             {{.name = "d12e4ed/cpp/recommended", .damping = 8, .delay = 1}});
  check_runs(square_matrix(61), {.max_norm = 1},
             {{.name = "ded3a56/cpp/recommended", .damping = 8, .delay = 1}});
}

TEST_CASE("runs since ded3a56 resume: other matrices, buckets, the mean residual and a lost rank") {
  auto const p = steady_drift(
      {{.name = "stack", .offset = 0, .length = 240, .columns = 12, .rows = 10},
       {.name = "transposed", .offset = 240, .length = 128, .columns = 8, .transposed = true},
       {.name = "vector", .offset = 368, .length = 16, .columns = 1}});
  auto const with_buckets = [](std::string const& name) {
    return run{
        .name = name, .residual_format = wire::bfloat16, .damping = 2, .delay = 1, .buckets = 2};
  };
  check_runs(boosted(p, 0.35), {.density = 0.25, .max_norm = 100},
             {with_buckets("eb4fdb1/cpp/buckets"),
              {.name = "eb4fdb1/cpp/mean", .damping = 2, .delay = 1},
              {.name = "eb4fdb1/cpp/failed", .damping = 2},
              with_buckets("d12e4ed/cpp/buckets"),
              {.name = "d12e4ed/cpp/mean", .damping = 2, .delay = 1},
              {.name = "d12e4ed/cpp/failed", .damping = 2}});
  check_runs(p, {.density = 0.25, .max_norm = 100},
             {with_buckets("22f0ee2/cpp/buckets"),
              {.name = "22f0ee2/cpp/mean", .damping = 2, .delay = 1},
              {.name = "22f0ee2/cpp/failed", .damping = 2},
              with_buckets("ded3a56/cpp/buckets"),
              {.name = "ded3a56/cpp/mean", .damping = 2, .delay = 1},
              {.name = "ded3a56/cpp/failed", .damping = 2}});
}

TEST_CASE("runs of 6083d4c resume: damping and updates in flight, in formats 10 to 13") {
  problem p{.size = 384,
            .tensors = {{.name = "wide", .offset = 0, .length = 240, .columns = 20},
                        {.name = "tall", .offset = 240, .length = 128, .columns = 8},
                        {.name = "vector", .offset = 368, .length = 16, .columns = 1}},
            .weights = {&record::saved, &record::delivered, &record::next, &record::later},
            .totals = {first_total, second_total, age_total, error_total, residual_total},
            .saved_at = 33,  // New bases are in flight after step 32.
            .sharp = true};
  sparse_optimizer_options const options{
      .density = 0.25, .beta1 = 0.97F, .beta2 = 0.999F, .max_norm = 100};
  check_runs(p, options, {{.name = "6083d4c/cpp/undamped", .format = wire::float32, .delay = 1}});

  // This release damped by another rule. A matrix without its basis has errors above 1.2 after one
  // step, and above 2.6 later.
  p.same_masks = {0.02, 0.06, 0.03};
  p.other_masks = {0.02, 0.2, 0.5};
  check_runs(p, options,
             {{.name = "6083d4c/cpp/changes", .format = wire::ternary, .damping = 2, .delay = 1},
              {.name = "6083d4c/cpp/buckets",
               .residual_format = wire::bfloat16,
               .damping = 2,
               .delay = 1,
               .buckets = 2},
              {.name = "6083d4c/cpp/damped", .damping = 2},
              {.name = "6083d4c/cpp/mean", .damping = 2},
              {.name = "6083d4c/cpp/failed", .damping = 2}});
}

TEST_CASE("a release's matrix loads with swapped rows and columns, and warns") {
  for (int const columns : {20, 12}) {
    problem const p{.size = 384,
                    .tensors = {{.name = "wide", .offset = 0, .length = 240, .columns = columns},
                                {.name = "tall", .offset = 240, .length = 128, .columns = 8},
                                {.name = "vector", .offset = 368, .length = 16, .columns = 1}}};
    run const r{.name = "6083d4c/cpp/damped", .damping = 2};
    directory_copy const copy(r.name);
    warning_log const log;
    on_ranks(2, p, r, {}, [&](job& j) {
      CHECK(checkpoint_directory(copy.path).load(j.opt.context(), j.opt, j.weights).has_value());
    });
    CHECK(log.count() == (columns == 20 ? 0 : 2));
    CHECK(log.count("'wide' was saved with 12 rows and 20 columns") == log.count());
  }
}

TEST_CASE("runs of 4998fe7 resume: updates in flight and lost ranks, in formats 6 to 9") {
  check_runs({.size = 384,
              .tensors = {},
              .weights = {&record::saved, &record::delivered, &record::later},
              .totals = {first_total, second_total, residual_total},
              .totals_follow_delivery = true},
             {.density = 0.25, .beta2 = 0.999F, .max_norm = 100, .delay_start = 10},
             {{.name = "4998fe7/cpp/changes", .format = wire::ternary, .delay = 1},
              {.name = "4998fe7/cpp/weights", .format = wire::float32, .delay = 1},
              {.name = "4998fe7/cpp/sums", .delay = 1, .buckets = 2},
              {.name = "4998fe7/cpp/mean"},
              {.name = "4998fe7/cpp/failed"},
              {.name = "4998fe7/cpp/regrouped"}});
}

TEST_CASE("a run of 427423d resumes: buckets and a bfloat16 residual, in format 7") {
  check_runs({.size = 1536, .tensors = two_matrices_and_a_norm(900, 600, 36), .microbatches = 2},
             {.density = 0.25, .max_norm = 100, .ramp_power = 0.65},
             {{.name = "427423d/cpp/buckets", .residual_format = wire::bfloat16, .buckets = 3}});
}

TEST_CASE("runs of 90aeb4c resume: block top-k on balanced shards, and a hierarchy") {
  problem const p{.size = 2048, .tensors = two_matrices_and_a_norm(1280, 704, 64)};
  sparse_optimizer_options const options{.density = 0.25, .ramp_steps = 8, .max_norm = 100};
  check_runs(
      p, options,
      {{.name = "90aeb4c/cpp/blocks", .ranks = 3, .shards = {.balance = 0.25, .block_length = 8}}});

  std::string const name = "90aeb4c/cpp/hierarchical";
  auto const want = recorded(p, name);
  directory_copy const copy(name);
  thread_backend::ranks(4, [&](thread_communicator& comm) {
    auto nodes = make_hierarchy(comm, 2);
    auto opt = make_optimizer<adamw>(nodes, layout(p.size, 4, p.tensors), options);
    floats weights(want.saved.size());
    checkpoint_directory(copy.path).load(opt.context(), opt, weights);
    CHECK(opt.calls() == p.saved_at);
    CHECK(weights == want.saved);
    for (int step = p.saved_at; step < p.saved_at + later_steps; ++step) {
      auto g = weights;
      for (int index = 0; auto& x : g) x = p.gradient(x, index++, step, comm.rank());
      opt.step(weights, g, {.lr = lr});
    }
    CHECK(l1_distance(weights, want.later) < 0.02 * l1_distance(want.saved, want.later));
  });
}

//! ea9d5b1 recorded the whole state of three ranks instead of later weights.
template <class Rule>
void check_whole_state(std::string const& name, sparse_optimizer_options const& options) {
  static constexpr std::size_t n = 500;
  struct {
    std::array<float, n> weights, first_moment, second_moment, ages;
    std::array<std::array<float, n>, 3> residuals;
  } want{};
  read_arrays(folder_of(name) / "expected", {std::as_writable_bytes(std::span(&want, 1))});
  directory_copy const copy(name);
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    INFO(name);
    auto const layout_with = [](double density) {
      return layout(
          n, 3,
          {{.name = "w1", .offset = 0, .length = 330},
           {.name = "norm", .offset = 330, .length = 30, .policy = span_policy::always, .group = 1},
           {.name = "w2", .offset = 360, .length = 120, .density = density},
           {.name = "padding", .offset = 480, .length = 20, .policy = span_policy::frozen}});
    };
    floats weights(n);
    auto const load = [&](sparse_optimizer<Rule, thread_communicator>& opt,
                          host_context const& ctx) {
      checkpoint_directory(copy.path).load(ctx, opt, weights);
      CHECK(std::ranges::equal(weights, want.weights));
    };
    for (bool const from_stream : {false, true}) {
      auto opt = make_optimizer<Rule>(comm, layout_with(0.3), options);
      std::ifstream stream(folder_of(name) / ("stream-" + std::to_string(comm.rank())),
                           std::ios::binary);
      from_stream ? opt.load(stream) : load(opt, opt.context());
      auto const is_shard_of = [&](auto own, std::array<float, n> const& all) {
        return std::equal(own.begin(), own.end(),
                          all.begin() + opt.parameters().begin(comm.rank()));
      };
      CHECK(opt.calls() == 14);
      CHECK(opt.report().skipped_steps == 1);
      CHECK(is_shard_of(opt.first_moment(), want.first_moment));
      CHECK(is_shard_of(opt.second_moment(), want.second_moment));
      CHECK(is_shard_of(opt.ages(), want.ages));
      CHECK(std::ranges::equal(opt.residual(),
                               want.residuals[static_cast<std::size_t>(comm.rank())]));
    }
    if (options.format == wire::float32) return;
    // Dense steps with a learning rate of 0 add the saved quantization error to the weights.
    floats unrounded(n);
    read_arrays(folder_of(name) / "expected-unrounded",
                {std::as_writable_bytes(std::span(unrounded))});
    auto dense = make_optimizer<Rule>(
        comm, layout_with(1), {.density = 1, .format = wire::float32, .master_weights = true});
    load(dense, dense.context());
    auto const error = l1_distance(weights, unrounded);
    for (int step = 0; step < 5; ++step) dense.step(weights, floats(n, 1), {.lr = 0});
    CHECK(l1_distance(weights, unrounded) < 1e-3 * error);
  });
}

TEST_CASE("runs of ea9d5b1 with that release's default options load whole") {
  check_whole_state<adamw>("ea9d5b1/cpp/adamw", {.density = 0.1, .ramp_steps = 4});
  check_whole_state<adams>("ea9d5b1/cpp/adams", {.density = 0.1, .ramp_steps = 4});
  check_whole_state<adamw>("ea9d5b1/cpp/adamw-float32-lag2-in-ramp",
                           {.density = 0.1, .ramp_steps = 20, .format = wire::float32, .lag = 2});
}

}  // namespace
}  // namespace scape::testing::released_runs
