// SPDX-License-Identifier: Apache-2.0
#include "sync_experiment.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <format>
#include <mutex>
#include <string>
#include <utility>

#include "support/files.hpp"
#include "support/jobs.hpp"
#include "support/progress.hpp"

namespace basis_rotation {
namespace {

using rows = std::vector<std::vector<std::string>>;

std::vector<std::string> row_of(sync_run const& run, int ranks, sync_result const& result,
                                sync_result const& reference) {
  float distance = 0;
  for (std::size_t i = 0; i < result.weights.size(); ++i) {
    float const apart = std::abs(result.weights[i] - reference.weights[i]);
    if (!(apart <= distance)) distance = apart;
  }
  auto const dense = static_cast<double>(std::max<std::int64_t>(dense_bytes(run), 1));
  std::vector<std::string> row = {
      std::string(run.how.name),
      std::to_string(run.seed),
      std::format("{:g}", run.lr),
      std::to_string(ranks),
      std::format("{:g}", run.density),
      std::string(wire_name(run.format)),
      std::format("{:.1f}", 100 * static_cast<double>(result.bytes) / dense),
      std::format("{:.4f}", result.loss),
      std::format("{:+.4f}", result.loss - reference.loss),
      std::format("{:.2g}", distance)};
  if (run.data != rank_data::alike) {
    row.emplace_back(ranks == 1 ? "all" : run.data == rank_data::mixed ? "mixed" : "skewed");
  }
  return row;
}

//! Equally much of each text, end to end, so that no rank's part has two kinds.
support::corpus join(std::vector<std::string> const& paths, sync_run const& run) {
  auto const kinds = std::ssize(paths);
  if (kinds < 2 || run.ranks % kinds != 0) {
    throw support::usage_error(
        std::format("--skew has {} texts; it needs two or more, and a divisor of --ranks {}", kinds,
                    run.ranks));
  }
  std::vector<support::corpus> texts;
  texts.reserve(paths.size());
  for (auto const& path : paths) texts.push_back(support::read_corpus(path, run.shape.context));
  auto const joined = [&](auto bytes_of, std::int64_t parts_each) {
    auto length = std::ssize(texts[0].*bytes_of);
    for (auto const& text : texts) length = std::min(length, std::ssize(text.*bytes_of));
    if (length / parts_each <= run.shape.context) {
      throw support::usage_error("a text of --skew is too small for its ranks");
    }
    std::vector<std::uint8_t> all;
    for (auto const& text : texts) {
      auto const begin = (text.*bytes_of).begin();
      all.insert(all.end(), begin, begin + length - length % parts_each);
    }
    return all;
  };
  return {joined(&support::corpus::training, run.ranks / kinds),
          joined(&support::corpus::held_out, 1)};
}

//! Sets run.lr to the best of the rates, and returns its result.
sync_result tune(sync_run& run, std::vector<double> const& rates, support::corpus const& text) {
  sync_result best{.loss = NAN};
  auto trial = run;
  for (double const rate : rates) {
    trial.lr = rate;
    auto result = train_on_one_rank(trial, text);
    if (!(result.loss < best.loss) && !std::isnan(best.loss)) continue;
    best = std::move(result);
    run.lr = rate;
  }
  return best;
}

template <class Done>
rows measure(sync_experiment const& e, method const& how, support::corpus const& text,
             Done const& done) {
  auto dense = e.base;
  dense.how = how;
  dense.density = 1;
  dense.format = scape::wire::float32;
  std::vector splits = {dense.data};
  if (!e.skew.empty()) splits = {rank_data::mixed, rank_data::skewed};
  dense.data = splits.back();
  rows result;
  for (std::uint64_t i = 0; i < e.seeds; ++i, ++dense.seed) {
    auto const reference = i == 0 ? tune(dense, e.rates, text) : train_on_one_rank(dense, text);
    result.push_back(row_of(dense, 1, reference, reference));
    if (e.skew.empty()) {
      result.push_back(row_of(dense, dense.ranks, train_data_parallel(dense, text), reference));
    }
    auto sparse = dense;
    sparse.format = e.base.format;
    for (double const density : e.densities) {
      sparse.density = density;
      for (auto const split : splits) {
        sparse.data = split;
        result.push_back(
            row_of(sparse, sparse.ranks, train_data_parallel(sparse, text), reference));
      }
    }
    done(dense);
  }
  return result;
}

}  // namespace

support::table run_experiment(sync_experiment const& e, support::corpus const& text) {
  auto const joined = e.skew.empty() ? support::corpus{} : join(e.skew, e.base);
  std::vector<rows> by_method(e.methods.size());
  support::progress progress{0, std::ssize(e.methods) * static_cast<std::int64_t>(e.seeds),
                             e.quiet};
  std::mutex mutex;
  std::int64_t finished = 0;
  support::run_jobs(e.methods.size(), e.jobs, [&](std::size_t i) {
    by_method[i] =
        measure(e, e.methods[i], e.skew.empty() ? text : joined, [&](sync_run const& run) {
          std::lock_guard const lock(mutex);
          progress.update(++finished, std::format("sync: {}, seed {}", run.how.name, run.seed));
        });
  });
  support::table table{
      std::format("Data-parallel training for {} steps: bytes in % of a dense all-reduce, "
                  "validation loss, and loss and largest weight difference against one rank",
                  e.base.steps),
      {"method", "seed", "lr", "ranks", "density", "wire", "bytes", "loss", "loss_difference",
       "weight_difference"},
      {}};
  if (!e.skew.empty()) table.columns.emplace_back("data");
  for (auto const& part : by_method) table.rows.insert(table.rows.end(), part.begin(), part.end());
  return table;
}

}  // namespace basis_rotation
