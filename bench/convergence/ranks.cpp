// SPDX-License-Identifier: Apache-2.0

//! @file
//! The C interface that ranks.py loads: one thread per rank, each with its own optimizer.
//! Functions that can fail return null, or a message that is valid until the next call.

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <exception>
#include <limits>
#include <memory>
#include <mutex>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <thread>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/threads.hpp>
#include <scape/float16.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/regroup.hpp>

#ifdef SCAPE_BENCH_BFLOAT16
using weight_type = scape::bfloat16;
#else
using weight_type = float;
#endif

//! Mirrored by shapes.py.
struct tensor_shape {
  std::int64_t length, columns, rows;  //!< A vector has no columns, and only a stack has rows.
  bool transposed, takes_updates;
};

//! Mirrored by ranks.py. Only `weights` and `gradients` must outlive scape_ranks_create.
struct ranks_config {
  char const *rule, *wire, *residual;
  weight_type* weights;        //!< [ranks, parameters]
  float const* gradients;      //!< [ranks, micro_batches, parameters]
  tensor_shape const* shapes;  //!< [tensors]
  double const* shares;        //!< [ranks], or null for equal shares
  int tensors, ranks, ramp_steps, lag, block_length, buckets, micro_batches, delay, delay_start;
  int kill_every, damping;
  double density, least_density, ramp_power;
  float beta1, beta2, max_norm;
};

namespace {

scape::layout layout_of(ranks_config const& config) {
  std::vector<scape::parameter_span> spans;
  std::int64_t offset = 0;
  for (int i = 0; i < config.tensors; ++i) {
    using enum scape::span_policy;
    auto const& shape = config.shapes[i];
    spans.push_back({.name = "tensor " + std::to_string(i),
                     .offset = offset,
                     .length = shape.length,
                     .policy = shape.columns == 0 ? always : sparse});
    spans.back().columns = shape.columns;
    spans.back().rows = shape.rows;
    spans.back().transposed = shape.transposed;
    if (shape.takes_updates) spans.back().input = scape::span_input::update;
    offset += shape.length;
  }
  return {offset, config.ranks, std::move(spans), {.block_length = config.block_length}};
}

scape::wire wire_named(std::string const& name) {
  using enum scape::wire;
  for (auto const format : {float32, bfloat16, float8, float4, ternary}) {
    if (scape::wire_name(format) == name) return format;
  }
  throw std::invalid_argument("unknown wire format " + name);
}

scape::sparse_optimizer_options options_of(ranks_config const& config) {
  return {.density = config.density,
          .ramp_steps = config.ramp_steps,
          .beta1 = config.beta1,
          .beta2 = config.beta2,
          .max_norm = config.max_norm,
          .format = wire_named(config.wire),
          .lag = config.lag,
          .master_weights = !std::is_same_v<weight_type, float>,
          .buckets = config.buckets,
          .residual_format = wire_named(config.residual),
          .ramp_power = config.ramp_power,
          .delay = config.delay,
          .delay_start = config.delay_start,
          .damping = config.damping,
          .least_density = config.least_density};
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

//! Counts each step's bytes once: with a delay, two calls can return the same step's report.
struct byte_counter {
  std::int64_t bytes = 0, next_step = 0;

  void add(scape::step_report const& report) {
    if (report.step < next_step || report.bytes.total() == 0) return;
    bytes += report.bytes.total();
    next_step = report.step + 1;
  }
};

// The long timeout lets a suspended benchmark continue.
constexpr scape::thread_options patient = {.deadline = std::chrono::hours(24)};

//! A rank of one job. Destroying it leaves that job.
template <class Rule>
struct member {
  std::shared_ptr<scape::thread_group> job;
  scape::thread_communicator comm;
  scape::owning_optimizer<Rule, scape::thread_communicator> optimizer;

  member(std::shared_ptr<scape::thread_group> group, int rank, scape::layout const& layout,
         scape::sparse_optimizer_options const& options)
      : job(std::move(group)),
        comm(job->communicator(rank)),
        optimizer(scape::make_optimizer<Rule>(comm, layout, options)) {}
};

}  // namespace

//! Rank threads that sleep between steps.
class rank_team {
 public:
  explicit rank_team(ranks_config const& config)
      : layout_(layout_of(config)),
        options_(options_of(config)),
        micro_batches_(config.micro_batches),
        kill_every_(config.kill_every),
        weights_(config.weights),
        gradients_(config.gradients),
        job_(std::make_shared<scape::thread_group>(config.ranks, patient)) {
    if (config.shares != nullptr) shares_.assign(config.shares, config.shares + config.ranks);
    if (config.rule == scape::adamw::name) {
      launcher_ = std::thread([this] { launch<scape::adamw>(); });
#ifndef SCAPE_BENCH_BFLOAT16  // A second rule would lengthen the build.
    } else if (config.rule == scape::adams::name) {
      launcher_ = std::thread([this] { launch<scape::adams>(); });
#endif
    } else {
      throw std::invalid_argument(std::string("unknown rule ") + config.rule);
    }
  }
  ~rank_team() {
    stop();
    launcher_.join();
  }

  //! Steps every rank and returns the bytes that all of them received. Rethrows a rank's error,
  //! including one from constructing its optimizer. The `last` step leaves nothing in flight.
  std::int64_t step(scape::step_arguments const& arguments, bool last) {
    std::unique_lock lock(mutex_);
    arguments_ = arguments;
    arguments_.gradient_divisor = static_cast<float>(micro_batches_);
    arguments_.shares = shares_;
    last_ = last;
    received_ = 0;
    if (loses_rank(steps_)) job_ = std::make_shared<scape::thread_group>(layout_.shards(), patient);
    perform(lock, task::step);
    ++steps_;
    return received_;
  }

  //! Writes a checkpoint into `folder`, or continues from the one there.
  void checkpoint(std::string folder, bool load) {
    std::unique_lock lock(mutex_);
    folder_ = std::move(folder);
    perform(lock, load ? task::load : task::save);
  }

 private:
  enum class task : std::uint8_t { step, save, load };

  void perform(std::unique_lock<std::mutex>& lock, task next) {
    task_ = next;
    busy_ = layout_.shards();
    ++requested_;
    wake_ranks_.notify_all();
    wake_caller_.wait(lock, [&] { return busy_ == 0 || error_; });
    if (error_) std::rethrow_exception(error_);
  }

  template <class Rule>
  void launch() try {
    scape::run_threads(layout_.shards(),
                       [this](scape::thread_communicator& comm) { run_rank<Rule>(comm.rank()); });
  } catch (...) {
    std::lock_guard const lock(mutex_);
    error_ = std::current_exception();
    wake_caller_.notify_one();
  }

  template <class Rule>
  void run_rank(int rank) try {
    auto own = std::make_unique<member<Rule>>(job_, rank, layout_, options_);
    byte_counter counter;
    for (std::int64_t done = 0; await_request(done); ++done) {
      if (task_ == task::step) {
        take_step(own, counter);
      } else {
        save_or_load(own->optimizer, rank);
      }
      std::lock_guard const lock(mutex_);
      received_ += std::exchange(counter.bytes, 0);
      if (--busy_ == 0) wake_caller_.notify_one();
    }
    own->optimizer.synchronize();
  } catch (...) {
    stop();  // run_threads rethrows only after the sleeping ranks have returned
    throw;
  }

  template <class Member>
  void take_step(std::unique_ptr<Member>& own, byte_counter& counter) {
    if (loses_rank(steps_)) own = replace_rank(std::move(own), steps_, counter);
    auto const rank = own->comm.rank();
    auto& optimizer = own->optimizer;
    if (last_) counter.add(optimizer.deliver(weights_of(rank)));  // a flush would skip this report
    counter.add(step_rank(optimizer, rank));
    if (last_) counter.add(optimizer.deliver(weights_of(rank)));
    if (loses_rank(steps_ + 1)) optimizer.synchronize();  // or timing would decide which step fails
  }

  template <class Optimizer>
  void save_or_load(Optimizer& optimizer, int rank) {
    scape::checkpoint_directory checkpoints(folder_);
    if (task_ == task::save) {
      checkpoints.save(optimizer.context(), optimizer, weights_of(rank));
    } else if (!checkpoints.load(optimizer.context(), optimizer, weights_of(rank))) {
      throw std::runtime_error(folder_ + " holds no checkpoint");
    }
  }

  [[nodiscard]] bool loses_rank(std::int64_t step) const {
    return kill_every_ > 0 && step > 0 && step % kill_every_ == 0;
  }

  //! The rank whose turn it is dies, so `step` fails on the others. A newcomer takes its place in
  //! the next job, which repeats that step.
  template <class Member>
  std::unique_ptr<Member> replace_rank(std::unique_ptr<Member> last, std::int64_t step,
                                       byte_counter& counter) {
    auto const rank = last->comm.rank();
    auto const victim = static_cast<int>((step / kill_every_ - 1) % layout_.shards());
    auto const weights = weights_of(rank);
    if (rank == victim) {
      last.reset();
      std::ranges::fill(weights, weight_type{std::numeric_limits<float>::quiet_NaN()});
    } else {
      try {
        counter.add(step_rank(last->optimizer, rank));
        last->optimizer.synchronize();  // a delayed step fails in the background
      } catch (scape::peer_error const& error) {
        last->comm.abort(error.what());
      }
    }
    auto next = std::make_unique<Member>(job_, rank, layout_, options_);
    auto const result = scape::regroup({}, next->comm, &next->optimizer,
                                       last ? &last->optimizer : nullptr, weights);
    if (result.step != step || result.lost != std::vector{victim})
      throw std::logic_error("regroup did not find the step and the rank that were lost");
    counter.bytes += result.received_bytes;
    return next;
  }

  [[nodiscard]] std::span<weight_type> weights_of(int rank) const {
    return {weights_ + rank * layout_.size(), static_cast<std::size_t>(layout_.size())};
  }

  //! With several micro-batches per rank, the shares count them.
  [[nodiscard]] int micro_batches_of(int rank) const {
    if (shares_.empty() || micro_batches_ == 1) return micro_batches_;
    return static_cast<int>(shares_[static_cast<std::size_t>(rank)]);
  }

  template <class Optimizer>
  scape::step_report step_rank(Optimizer& optimizer, int rank) {
    auto const n = layout_.size();
    auto const weights = weights_of(rank);
    auto const* gradient = gradients_;
    for (int earlier = 0; earlier < rank; ++earlier) gradient += n * micro_batches_of(earlier);
    if (options_.buckets > 0) {
      auto const& tensors = layout_.spans();
      optimizer.set_arguments(arguments_);
      for (int batch = 1; batch <= micro_batches_of(rank); ++batch, gradient += n) {
        for (auto i = tensors.size(); i-- > 0;) {
          std::span const tensor(gradient + tensors[i].offset,
                                 static_cast<std::size_t>(tensors[i].length));
          optimizer.add_gradient(optimizer.context(), static_cast<std::int64_t>(i), tensor,
                                 batch == micro_batches_of(rank));
        }
      }
      return optimizer.finish_step(optimizer.context(), weights);
    }
    return optimizer.step(weights, std::span(gradient, weights.size()), arguments_);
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
  int micro_batches_, kill_every_;
  weight_type* weights_;
  float const* gradients_;
  std::vector<double> shares_;
  std::shared_ptr<scape::thread_group> job_;  // step() replaces it while the ranks sleep

  std::mutex mutex_;
  std::condition_variable wake_ranks_, wake_caller_;
  scape::step_arguments arguments_;
  task task_ = task::step;
  std::string folder_;
  std::int64_t requested_ = 0, steps_ = 0, received_ = 0;
  int busy_ = 0;
  bool last_ = false, stopping_ = false;
  std::exception_ptr error_;
  std::thread launcher_;
};

#pragma GCC visibility push(default)
extern "C" {

char const* scape_ranks_create(ranks_config const* config, rank_team** team) {
  return error_of([&] { *team = new rank_team(*config); });
}

char const* scape_ranks_step(rank_team* team, float lr, float weight_decay, bool flush, bool last,
                             std::int64_t* bytes) {
  return error_of(
      [&] { *bytes = team->step({.lr = lr, .weight_decay = weight_decay, .flush = flush}, last); });
}

char const* scape_ranks_checkpoint(rank_team* team, char const* folder, bool load) {
  return error_of([&] { team->checkpoint(folder, load); });
}

void scape_ranks_destroy(rank_team* team) { delete team; }
}
#pragma GCC visibility pop
