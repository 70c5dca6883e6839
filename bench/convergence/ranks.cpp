// SPDX-License-Identifier: Apache-2.0

//! @file
//! The C interface that ranks.py loads: one thread per rank, each with its own optimizer.
//! Functions that can fail return null, or a message that is valid until the next call.

#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <exception>
#include <mutex>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

//! Mirrored by ranks.py. Only `weights` and `gradients` must outlive scape_ranks_create.
struct ranks_config {
  char const *rule, *wire;
  float* weights;          //!< [ranks, parameters]
  float const* gradients;  //!< [ranks, parameters]
  std::int64_t const* tensor_sizes;
  bool const* always_sent;
  int tensors, ranks, ramp_steps, lag, block_length;
  double density;
  float beta1, beta2, max_norm;
};

namespace {

scape::layout layout_of(ranks_config const& config) {
  std::vector<scape::parameter_span> spans;
  std::int64_t offset = 0;
  for (int i = 0; i < config.tensors; ++i) {
    using enum scape::span_policy;
    spans.push_back({.name = "tensor " + std::to_string(i),
                     .offset = offset,
                     .length = config.tensor_sizes[i],
                     .policy = config.always_sent[i] ? always : sparse});
    offset += config.tensor_sizes[i];
  }
  return {offset, config.ranks, std::move(spans), {.block_length = config.block_length}};
}

scape::wire wire_named(std::string const& name) {
  using scape::wire;
  for (auto const format : {wire::float32, wire::bfloat16, wire::float8, wire::float4}) {
    if (scape::wire_name(format) == name) return format;
  }
  throw std::invalid_argument("unknown wire format " + name);
}

template <class F>
char const* error_of(F const& call) {
  thread_local std::string message;
  try {
    call();
    return nullptr;
  } catch (std::exception const& error) {
    message = error.what();
    return message.c_str();
  }
}

}  // namespace

//! Rank threads that sleep between steps.
class rank_team {
 public:
  explicit rank_team(ranks_config const& config)
      : layout_(layout_of(config)),
        options_{.density = config.density,
                 .ramp_steps = config.ramp_steps,
                 .beta1 = config.beta1,
                 .beta2 = config.beta2,
                 .max_norm = config.max_norm,
                 .format = wire_named(config.wire),
                 .lag = config.lag},
        weights_(config.weights),
        gradients_(config.gradients) {
    if (config.rule == scape::adamw::name) {
      launcher_ = std::thread([this] { launch<scape::adamw>(); });
    } else if (config.rule == scape::adams::name) {
      launcher_ = std::thread([this] { launch<scape::adams>(); });
    } else {
      throw std::invalid_argument(std::string("unknown rule ") + config.rule);
    }
  }
  ~rank_team() {
    stop();
    launcher_.join();
  }

  //! Steps every rank and returns the bytes that all of them received. Rethrows a rank's error,
  //! including one from constructing its optimizer.
  std::int64_t step(scape::step_arguments const& arguments) {
    std::unique_lock lock(mutex_);
    arguments_ = arguments;
    received_ = 0;
    busy_ = layout_.shards();
    ++requested_;
    wake_ranks_.notify_all();
    wake_caller_.wait(lock, [&] { return busy_ == 0 || error_; });
    if (error_) std::rethrow_exception(error_);
    return received_;
  }

 private:
  template <class Rule>
  void launch() try {
    // The long timeout lets a suspended benchmark continue.
    scape::run_threads(layout_.shards(),
                       [this](scape::thread_communicator& comm) { run_rank<Rule>(comm); },
                       {.deadline = std::chrono::hours(24)});
  } catch (...) {
    std::lock_guard const lock(mutex_);
    error_ = std::current_exception();
    wake_caller_.notify_one();
  }

  template <class Rule>
  void run_rank(scape::thread_communicator& comm) try {
    auto optimizer = scape::make_optimizer<Rule>(comm, layout_, options_);
    auto const size = static_cast<std::size_t>(layout_.size());
    std::span const weights(weights_ + comm.rank() * layout_.size(), size);
    std::span const gradient(gradients_ + comm.rank() * layout_.size(), size);
    for (std::int64_t done = 0; await_request(done); ++done) {
      auto const bytes = optimizer.step(weights, gradient, arguments_).bytes.total();
      std::lock_guard const lock(mutex_);
      received_ += bytes;
      if (--busy_ == 0) wake_caller_.notify_one();
    }
    optimizer.synchronize();
  } catch (...) {
    stop();  // run_threads rethrows only after the sleeping ranks have returned
    throw;
  }

  bool await_request(std::int64_t done) {
    std::unique_lock lock(mutex_);
    wake_ranks_.wait(lock, [&] { return requested_ > done || stopping_; });
    return requested_ > done;
  }
  void stop() {
    std::lock_guard const lock(mutex_);
    stopping_ = true;
    wake_ranks_.notify_all();
  }

  scape::layout layout_;
  scape::sparse_optimizer_options options_;
  float* weights_;
  float const* gradients_;

  std::mutex mutex_;
  std::condition_variable wake_ranks_, wake_caller_;
  scape::step_arguments arguments_;
  std::int64_t requested_ = 0, received_ = 0;
  int busy_ = 0;
  bool stopping_ = false;
  std::exception_ptr error_;
  std::thread launcher_;
};

#pragma GCC visibility push(default)
extern "C" {

char const* scape_ranks_create(ranks_config const* config, rank_team** team) {
  return error_of([&] { *team = new rank_team(*config); });
}

char const* scape_ranks_step(rank_team* team, float lr, float weight_decay, std::int64_t* bytes) {
  return error_of([&] { *bytes = team->step({.lr = lr, .weight_decay = weight_decay}); });
}

void scape_ranks_destroy(rank_team* team) { delete team; }
}
#pragma GCC visibility pop
