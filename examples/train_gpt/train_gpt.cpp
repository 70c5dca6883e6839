// SPDX-License-Identifier: Apache-2.0

//! @file
//! Trains a small byte-level GPT with data-parallel ranks that send each other a part of their
//! gradients and weights. settings.cpp has the command line, and the runs that are compared.

#include <algorithm>
#include <atomic>
#include <cmath>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <format>
#include <limits>
#include <memory>
#include <optional>
#include <print>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>
#ifdef SCAPE_EXAMPLES_MPI
#include <scape/comm/mpi.hpp>
#endif

#include "support/corpus.hpp"
#include "support/files.hpp"
#include "support/gpt.hpp"
#include "support/program.hpp"
#include "support/progress.hpp"
#include "train_gpt/migrations.hpp"
#include "train_gpt/optimizer.hpp"
#include "train_gpt/report.hpp"
#include "train_gpt/settings.hpp"

namespace {

using namespace train_gpt;

std::atomic<bool> stop_requested = false;

template <class Comm>
std::unique_ptr<rank_optimizer> make_optimizer(Comm& comm, settings const& s, run const& r) {
  bool const published = r.optimizer.ends_with("published");
  auto const layout = support::layout_of(
      s.shape, {0, parameter_count(s.shape)}, comm.size(), r.sync.density,
      published ? scape::topk_scope::tensor : scape::topk_scope::shard, s.block_length);
#ifdef SCAPE_EXAMPLES_QUICK
  // Every further rule and kind of step would lengthen the demo's build.
  if (s.buckets > 0 || !r.optimizer.ends_with("adamw")) {
    throw support::usage_error(
        "train_gpt_quick has only AdamW without --buckets; pass --suite quick, or build train_gpt");
  }
  using optimizer = scape::sparse_optimizer<scape::adamw, Comm>;
  return std::make_unique<host_optimizer<optimizer>>(comm, layout, r.sync);
#else
  auto const with = [&]<class Rule>(Rule) -> std::unique_ptr<rank_optimizer> {
    using optimizer = scape::sparse_optimizer<Rule, Comm>;
    if (s.buckets > 0) return std::make_unique<bucket_optimizer<optimizer>>(comm, layout, r.sync);
    return std::make_unique<host_optimizer<optimizer>>(comm, layout, r.sync);
  };
  if (published) return with(scape::published_adams());
  return r.optimizer.ends_with("adamw") ? with(scape::adamw()) : with(scape::adams());
#endif
}

// Micro-batch `index` of a batch.
void copy_rows(support::batch const& whole, std::int64_t index, support::batch& part) {
  auto const count = std::ssize(part.inputs);
  std::copy_n(whole.inputs.begin() + index * count, count, part.inputs.begin());
  std::copy_n(whole.targets.begin() + index * count, count, part.targets.begin());
}

struct status {
  double loss = 0;
  std::int64_t stop = 0;
};

// Collective: the mean loss, and whether any rank was asked to stop.
template <class Comm>
status of_all_ranks(Comm& comm, status const& own) {
  status all;
  for (auto const& rank : scape::gather(scape::host_context{}, comm, own)) {
    all.loss += rank.loss / comm.size();
    all.stop += rank.stop;
  }
  return all;
}

// One run. Every rank calls it, and all end with the same weights. Rank 0 returns the curve.
template <class Comm>
run_result train(Comm& comm, settings const& s, run const& r, support::corpus const& text) {
  auto const opt = make_optimizer(comm, s, r);
  support::batch whole(s.batch, s.shape.context), batch(s.batch / s.micro_batches, s.shape.context);
  support::gpt<float> model(s.shape, batch.rows());
  auto weights = support::initial_parameters(s.shape, r.seed);
  support::floats gradient(weights.size());

  bool const first = comm.rank() == 0;
  auto const files = checkpoint_folder(s, r);
  auto const curve = std::filesystem::path(files) += ".csv";
  scape::checkpoint_directory checkpoints(files);
  run_result result{.name = r.name, .seed = r.seed};
  if (s.resume) {
    auto const loaded = opt->load(checkpoints, weights);
    if (loaded && first) {
      result.steps = read_curve(curve, opt->calls());
    } else if (!loaded) {
      result.steps = migrations::resume(*opt, weights, s, r);
    }
  } else if (first && std::filesystem::exists(files)) {  // of an earlier training
    auto const old = std::filesystem::path(files) += ".old";
    std::filesystem::remove_all(old);
    std::filesystem::rename(files, old);
  }

  support::progress progress{opt->calls(), s.steps, s.quiet || !first};
  bool stopping = false;
  for (auto step = opt->calls(); step < s.steps && !stopping; ++step) {
    support::sample(whole, text.training, r.seed, step, comm.rank());
    double const lr = support::learning_rate(r.lr, s.warmup, step, s.steps);
    scape::group_arguments const group{static_cast<float>(lr), static_cast<float>(s.weight_decay)};
    auto const divisor = static_cast<float>(s.micro_batches);
    if (s.buckets > 0) opt->begin_step({.groups = {&group, 1}, .gradient_divisor = divisor});
    float own_loss = 0;
    for (int i = 0; i < s.micro_batches; ++i) {
      copy_rows(whole, i, batch);
      own_loss += model.forward(weights, batch) / divisor;
      model.backward(weights, batch, gradient);
      if (s.buckets > 0) opt->add_gradients(gradient, i + 1 == s.micro_batches);
    }

    // A collective after a delayed step waits for its exchange. Buckets allow none before it.
    status all{double{own_loss}, stop_requested ? 1 : 0};
    if (s.buckets == 0) all = of_all_ranks(comm, all);
    // Here this rank's gradient becomes bytes for the others (by `encode` in
    // scape/detail/host/value_codec.hpp), and the weights follow theirs.
    auto sync = s.buckets > 0 ? opt->finish_step(weights) : opt->step(weights, gradient, group);
    if (s.buckets > 0) all = of_all_ranks(comm, all);
    stopping = all.stop != 0;

    // A delayed step returns the report of the step before, which is empty after a resume.
    if (sync.step < step && sync.density > 0 && !result.steps.empty())
      result.steps.back().sync = sync;
    bool const last = step + 1 == s.steps;
    if (last && r.delayed) sync = opt->deliver(weights);
    auto validation = std::numeric_limits<double>::quiet_NaN();
    if (last || (step + 1) % std::max<std::int64_t>(1, s.steps / 5) == 0) {
      validation = support::held_out_loss(comm, model, weights, text.held_out, batch, 1024);
    }
    if (first) result.steps.push_back({step + 1, all.loss, validation, lr, sync});
    progress.update(step + 1, std::format("{}{}  loss {:.3f}", r.name, r.number, all.loss));
    bool const due = s.checkpoint_every > 0 && (step + 1) % s.checkpoint_every == 0;
    if (last || due || stopping) {
      if (first) write_curve(curve, result.steps);  // before the checkpoint that goes on from it
      opt->save(checkpoints, weights);
    }
  }
  result.weights_hash = support::fnv1a(std::as_bytes(std::span(weights)));
  result.finished = opt->calls() >= s.steps;
  return result;
}

std::string recipe_note(settings const& s) {
  if (s.sparse_adamw.damping == 0) {
    return "To end at dense training's loss without --damping, a run of fewer than 2000 steps "
           "needs 30, and 10 is for 2000 steps and more.";
  }
  auto const r = make_run(s, s.optimizer.empty() ? "scape-adamw" : s.optimizer, 1, s.seed);
  return std::format(
      "{} has damping {}, delay {}, beta1 {:g}, a peak learning rate of {:g} and {} steps of "
      "sparsity warm-up.",
      r.optimizer, s.sparse_adamw.damping, s.sparse_adamw.delay, r.sync.beta1, r.lr,
      r.sync.ramp_steps);
}

// Every rank calls it; rank 0 prints and writes. Returns the exit code.
template <class Comm>
int train_all(Comm& comm, settings const& s, support::corpus const& text,
              std::string const& command, std::uint64_t fingerprint) {
  for (auto const other : scape::gather(scape::host_context{}, comm, fingerprint)) {
    if (other == fingerprint) continue;
    throw support::usage_error("the ranks have different arguments or texts; give all the same");
  }
  auto const about = std::format(
      "{} layers, width {}, context {}: {} parameters. {} ranks with {} sequences each, {} steps. "
      "A number in a run's name: percent of the matrices' elements sent per step; norms and biases "
      "are always sent. {}",
      s.shape.layers, s.shape.width, s.shape.context, parameter_count(s.shape), comm.size(),
      s.batch, s.steps, recipe_note(s));
  std::string table;
  std::vector<run_result> results;
  for (auto const& r : make_runs(s)) {
    results.push_back(train(comm, s, r, text));
    if (comm.rank() == 0) table = write_report(s.out, results, about, command);
    if (!results.back().finished) break;
  }
  bool const finished = results.back().finished;
  if (comm.rank() == 0) {
    std::println("{}\n{}\nReport: {}", table, about, (s.out / "report.html").string());
    if (!finished) std::println(stderr, "train_gpt: interrupted; repeat the command with --resume");
  }
  return finished ? 0 : 130;
}

}  // namespace

int main(int argc, char** argv) {
  constexpr std::chrono::hours deadline(24);  // ranks may be suspended
#ifdef SCAPE_EXAMPLES_MPI
  std::optional<scape::mpi_environment> mpi;  // ends after run_program has told what was wrong
#endif
  return support::run_program("train_gpt", [&] {
    auto const s = parse_settings(argc, argv);
    auto const text = support::read_corpus(s.corpus, s.shape.context);
    auto fingerprint = support::fnv1a(std::as_bytes(std::span(s.values)));
    fingerprint = support::fnv1a(std::as_bytes(std::span(text.training)), fingerprint);

    // The first signal ends the run after its step, a second one ends the process.
    struct sigaction action {};
    action.sa_handler = [](int) { stop_requested = true; };
    action.sa_flags = static_cast<int>(SA_RESETHAND);
    for (int const signal : {SIGINT, SIGTERM}) sigaction(signal, &action, nullptr);

    std::atomic<int> code = 0;
    auto const rank_main = [&](auto& comm) {
      code = train_all(comm, s, text, support::command_of(argc, argv), fingerprint);
    };
    if (s.comm == "threads") {
      scape::run_threads(s.ranks.value_or(4), rank_main, {.deadline = deadline});
      return code.load();
    }
#ifdef SCAPE_EXAMPLES_MPI
    mpi.emplace(argc, argv, s.sparse_adamw.delay > 0 ? MPI_THREAD_MULTIPLE : MPI_THREAD_FUNNELED);
    scape::mpi_communicator comm(MPI_COMM_WORLD, {.deadline = deadline});
    if (s.ranks.value_or(comm.size()) != comm.size()) {
      throw support::usage_error("--ranks is not the number of MPI processes; leave it out");
    }
    rank_main(comm);
    return code.load();
#else
    throw support::usage_error("--comm mpi: this program was built without -DSCAPE_MPI=ON");
#endif
  });
}
