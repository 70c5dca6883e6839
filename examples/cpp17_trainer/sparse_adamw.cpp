// SPDX-License-Identifier: Apache-2.0
//! @file
//! The one C++20 unit. Its ranks are threads, or with TRAINER_MPI processes; with TRAINER_NCCL they
//! are GPUs, and nvcc compiles it as CUDA. These two forms also define the C interface.

#include "sparse_adamw.hpp"

#include <array>
#include <cstdio>
#include <exception>
#include <span>
#include <stdexcept>
#include <utility>
#include <variant>

#include <scape/checkpoint.hpp>
#include <scape/optim/adamw.hpp>
#if defined(TRAINER_NCCL)
#include <scape/comm/nccl.hpp>
#include <scape/optim/make_optimizer.cuh>
#elif defined(TRAINER_MPI)
#include <scape/comm/mpi.hpp>
#include <scape/optim/make_optimizer.hpp>
#else
#include <scape/comm/threads.hpp>
#include <scape/optim/make_optimizer.hpp>
#endif

#if defined(TRAINER_NCCL) || defined(TRAINER_MPI)
#include "sparse_adamw.h"
#endif

namespace trainer {

#if defined(TRAINER_NCCL)
using communicator = scape::nccl_communicator_ref;

static communicator connect(rank_link const& link) {
  return communicator(link.comm, {.preconnect = true});
}
static cudaStream_t runs_on(rank_link const& link) { return link.stream; }
#elif defined(TRAINER_MPI)
using communicator = scape::mpi_communicator;

static communicator connect(rank_link const& link) { return communicator(link.comm); }
static scape::host_pool* runs_on(rank_link const&) { return nullptr; }  // the calling thread
#else
using communicator = scape::thread_communicator;

struct thread_team : scape::thread_group {
  using thread_group::thread_group;
};
std::shared_ptr<thread_team> make_thread_team(int ranks) {
  return std::make_shared<thread_team>(ranks);
}

static communicator connect(rank_link const& link) { return link.team->communicator(link.rank); }
static scape::host_pool* runs_on(rank_link const&) { return nullptr; }  // the calling thread
#endif

//! The offsets only number the elements: they need not be those of the trainer's arrays.
template <class Tensor>
static scape::layout layout_of(std::vector<Tensor> const& tensors, int ranks) {
  std::vector<scape::parameter_span> spans;
  std::int64_t n = 0;
  for (auto const& t : tensors) {
    spans.push_back({.name = t.name,
                     .offset = n,
                     .length = static_cast<std::int64_t>(t.length),
                     .policy = t.matrix ? scape::span_policy::sparse : scape::span_policy::always,
                     .group = t.matrix ? 0 : 1,
                     .columns = static_cast<std::int64_t>(t.columns)});
    n += spans.back().length;
  }
  return {n, ranks, spans};
}

template <class Real>
static scape::sparse_optimizer_options options_of(adamw_settings const& settings) {
  return {.density = settings.density,
          .ramp_steps = settings.ramp_steps,
          .beta1 = settings.beta1,
          .beta2 = settings.beta2,
          .epsilon = settings.epsilon,
          .max_norm = settings.max_norm,
          .format = settings.density == 1 ? scape::wire::float32 : scape::wire::float4,
          .master_weights = sizeof(Real) == 2,  // or small updates are lost to rounding
          .buckets = 4,
          .ramp_power = settings.ramp_power,
          .delay = settings.delay,
          .damping = settings.damping};
}

//! What the C++17 class and the C interface both do, for weights and gradients of type Real.
template <class Real>
class rank_optimizer {
 public:
  template <class Tensor>
  rank_optimizer(rank_link link, std::vector<Tensor> const& tensors, adamw_settings const& settings)
      : link_(std::move(link)),
        comm_(connect(link_)),
        optimizer_(scape::make_optimizer<scape::adamw>(comm_, layout_of(tensors, comm_.size()),
                                                       options_of<Real>(settings), runs_on(link_))),
        weight_decay_(settings.weight_decay),
        delays_(settings.delay != 0) {
    for (auto const& t : tensors) weights_.emplace_back(t.weights, t.length);
  }

  void add_gradient(std::size_t tensor, void const* gradient, bool last) {
    bool const known = tensor < weights_.size();  // scape refuses the others
    auto const length = known && gradient != nullptr ? weights_[tensor].size() : 0;
    optimizer_.add_gradient(static_cast<std::int64_t>(tensor),
                            std::span(static_cast<Real const*>(gradient), length), last);
  }

  void finish_step(float learning_rate) {
    std::array<scape::group_arguments, 2> const groups = {
        {{learning_rate, weight_decay_}, {learning_rate, 0}}};
    auto const used = static_cast<std::size_t>(optimizer_.parameters().parameter_groups());
    optimizer_.set_arguments({.groups = std::span(groups).first(used)});
    optimizer_.finish_step(weights_);
    // Lets the trainer use its communicator again. With a delay, it would wait for the whole step.
    if (!delays_) optimizer_.wait_for_masks();
  }

  void deliver() {
    optimizer_.deliver(weights_);
    optimizer_.wait_for_masks();
  }

  step_result result() {
    auto const report = optimizer_.report();
    return {report.skipped_steps, report.bytes.total(), report.gradient_norm};
  }

  void save(std::string const& folder) {
    scape::checkpoint_directory(folder).save(optimizer_.context(), optimizer_, weights_);
  }

  std::int64_t load(std::string const& folder) {
    (void)scape::checkpoint_directory(folder).load(optimizer_.context(), optimizer_, weights_);
    return optimizer_.calls();
  }

 private:
  // Each member outlives those below it, which refer to it.
  rank_link link_;
  communicator comm_;
  scape::owning_optimizer<scape::adamw, communicator> optimizer_;
  std::vector<std::span<Real>> weights_;
  float weight_decay_;
  bool delays_;
};

struct sparse_adamw::state : rank_optimizer<float> {
  using rank_optimizer::rank_optimizer;
};

sparse_adamw::sparse_adamw(rank_link const& link, std::vector<tensor> const& tensors,
                           adamw_settings const& settings)
    : state_(std::make_unique<state>(link, tensors, settings)) {}
sparse_adamw::~sparse_adamw() = default;

void sparse_adamw::add_gradient(std::size_t tensor, float const* gradient) {
  state_->add_gradient(tensor, gradient, true);
}
void sparse_adamw::finish_step(float learning_rate) { state_->finish_step(learning_rate); }
void sparse_adamw::deliver() { state_->deliver(); }
step_result sparse_adamw::result() { return state_->result(); }
void sparse_adamw::save(std::string const& folder) { state_->save(folder); }
std::int64_t sparse_adamw::load(std::string const& folder) { return state_->load(folder); }

}  // namespace trainer

#if defined(TRAINER_NCCL) || defined(TRAINER_MPI)

struct sparse_adamw_t {
  std::variant<trainer::rank_optimizer<float>, trainer::rank_optimizer<scape::bfloat16>> typed;
};

namespace {

thread_local std::array<char, 2048> last_error;

template <class T>
T* required(T* pointer, char const* name) {
  if (pointer == nullptr) throw std::invalid_argument(std::string(name) + " is NULL");
  return pointer;
}

template <class F>
sparse_adamw_status guarded(F const& f) noexcept {
  auto const failed = [](sparse_adamw_status status, char const* message) {
    std::snprintf(last_error.data(), last_error.size(), "%s", message);
    return status;
  };
  try {
    f();
    return SPARSE_ADAMW_OK;
  } catch (std::invalid_argument const& error) {
    return failed(SPARSE_ADAMW_BAD_ARGUMENT, error.what());
  } catch (scape::argument_error const& error) {
    return failed(SPARSE_ADAMW_BAD_ARGUMENT, error.what());
  } catch (scape::checkpoint_error const& error) {
    return failed(SPARSE_ADAMW_BAD_CHECKPOINT, error.what());
  } catch (scape::peer_error const& error) {
    return failed(SPARSE_ADAMW_LOST_PEER, error.what());
  } catch (std::exception const& error) {
    return failed(SPARSE_ADAMW_FAILED, error.what());
  } catch (...) {
    return failed(SPARSE_ADAMW_FAILED, "an unknown exception");
  }
}

//! Calls f(rank_optimizer&).
template <class F>
sparse_adamw_status call(sparse_adamw_t* optimizer, F const& f) noexcept {
  return guarded([&] { std::visit(f, required(optimizer, "optimizer")->typed); });
}

template <class Real>
sparse_adamw_t* make(trainer::rank_link const& link, std::span<sparse_adamw_tensor const> tensors,
                     sparse_adamw_settings const& s) {
  struct typed_tensor {
    std::string name;
    Real* weights;
    std::size_t length;
    bool matrix;
    std::size_t columns;
  };
  std::vector<typed_tensor> typed;
  for (auto const& t : tensors) {
    auto const name = t.name != nullptr ? std::string(t.name) : std::to_string(typed.size());
    if (t.length > 0) required(t.weights, ("`weights` of tensor " + name).c_str());
    typed.push_back({name, static_cast<Real*>(t.weights), t.length, t.matrix, t.columns});
  }
  trainer::adamw_settings const settings{s.density, s.ramp_steps,   s.beta1,    s.beta2,
                                         s.epsilon, s.weight_decay, s.max_norm, s.ramp_power,
                                         s.damping, s.delay};
  return new sparse_adamw_t{decltype(sparse_adamw_t::typed)(
      std::in_place_type<trainer::rank_optimizer<Real>>, link, typed, settings)};
}

sparse_adamw_status create(sparse_adamw_t** optimizer, trainer::rank_link const& link,
                           sparse_adamw_tensor const* tensors, size_t count,
                           sparse_adamw_settings const& settings) noexcept {
  return guarded([&] {
    *required(optimizer, "optimizer") = nullptr;
    std::span const all(required(tensors, "tensors"), count);
    *optimizer = settings.bfloat16 ? make<scape::bfloat16>(link, all, settings)
                                   : make<float>(link, all, settings);
  });
}

}  // namespace

sparse_adamw_settings sparse_adamw_defaults(void) {
  trainer::adamw_settings const s;
  return {s.density,  -1,    s.beta1,      s.beta2,   s.epsilon, s.weight_decay,
          s.max_norm, false, s.ramp_power, s.damping, s.delay};
}

char const* sparse_adamw_error(void) { return last_error.data(); }

#ifdef TRAINER_NCCL
sparse_adamw_status sparse_adamw_create_nccl(sparse_adamw_t** optimizer, ncclComm_t comm,
                                             cudaStream_t stream,
                                             sparse_adamw_tensor const* tensors, size_t count,
                                             sparse_adamw_settings settings) {
  return create(optimizer, {comm, stream}, tensors, count, settings);
}
#else
sparse_adamw_status sparse_adamw_create_mpi(sparse_adamw_t** optimizer, MPI_Comm comm,
                                            sparse_adamw_tensor const* tensors, size_t count,
                                            sparse_adamw_settings settings) {
  return create(optimizer, {comm}, tensors, count, settings);
}
#endif

void sparse_adamw_destroy(sparse_adamw_t* optimizer) { delete optimizer; }

sparse_adamw_status sparse_adamw_add_gradient(sparse_adamw_t* optimizer, size_t tensor,
                                              void const* gradient, bool last) {
  return call(optimizer, [&](auto& own) { own.add_gradient(tensor, gradient, last); });
}

sparse_adamw_status sparse_adamw_finish_step(sparse_adamw_t* optimizer, float learning_rate) {
  return call(optimizer, [&](auto& own) { own.finish_step(learning_rate); });
}

sparse_adamw_status sparse_adamw_deliver(sparse_adamw_t* optimizer) {
  return call(optimizer, [](auto& own) { own.deliver(); });
}

sparse_adamw_status sparse_adamw_get_report(sparse_adamw_t* optimizer,
                                            sparse_adamw_report* report) {
  return call(optimizer, [&](auto& own) {
    required(report, "report");
    auto const result = own.result();
    *report = {result.skipped_steps, result.bytes_received, result.gradient_norm};
  });
}

sparse_adamw_status sparse_adamw_save(sparse_adamw_t* optimizer, char const* folder) {
  return call(optimizer, [&](auto& own) { own.save(required(folder, "folder")); });
}

sparse_adamw_status sparse_adamw_load(sparse_adamw_t* optimizer, char const* folder,
                                      int64_t* step) {
  return call(optimizer, [&](auto& own) {
    required(step, "step");
    *step = own.load(required(folder, "folder"));
  });
}

#endif
