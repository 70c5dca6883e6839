// SPDX-License-Identifier: Apache-2.0
//! @file
//! Forwards this example's released class and C functions to the optimizer behind <scape/scape.h>.
//! New trainers use that header. This file needs the headers of its own release, so do not copy it.
//!
//! Its ranks are threads, or with TRAINER_MPI processes. With TRAINER_NCCL they are GPUs, and nvcc
//! compiles it as CUDA. Only the last two forms define the C functions.

#include "sparse_adamw.hpp"

#include <span>
#include <utility>

#if defined(TRAINER_NCCL)
#define SCAPE_C_NCCL 1
#include <scape/comm/nccl.hpp>
#include <scape/optim/make_optimizer.cuh>
#elif defined(TRAINER_MPI)
#define SCAPE_C_MPI 1
#include <scape/comm/mpi.hpp>
#else
#include <scape/comm/threads.hpp>
#endif
#include <scape/detail/c/rank_optimizer.hpp>

#if defined(TRAINER_NCCL) || defined(TRAINER_MPI)
#include <scape/detail/c/status.hpp>

#include "sparse_adamw.h"
#endif

namespace c = scape::detail::c;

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

template <class Real, class Tensor>
static std::unique_ptr<c::rank_optimizer> optimizer_for(rank_link const& link,
                                                        std::vector<Tensor> const& tensors,
                                                        adamw_settings const& settings) {
  c::description model{options_of<Real>(settings), settings.weight_decay};
  for (auto const& t : tensors) {
    // Source written for 0.4b leaves `columns` unset, so only a damped run may read it.
    model.append({.name = t.name,
                  .length = static_cast<std::int64_t>(t.length),
                  .policy = t.matrix ? scape::span_policy::sparse : scape::span_policy::always,
                  .group = t.matrix ? model.decayed_group : model.undecayed_group,
                  .columns = settings.damping > 0 ? static_cast<std::int64_t>(t.columns) : 0},
                 t.weights);
  }
  return std::make_unique<c::typed_optimizer<Real, communicator>>(connect(link), model,
                                                                  runs_on(link));
}

//! Adds the waits after which the trainer may use its communicator again.
struct waiting_optimizer {
  rank_link link;  //!< Keeps a team of threads alive.
  std::unique_ptr<c::rank_optimizer> inner;
  bool delays;

  void finish_step(float learning_rate) const {
    inner->finish_step(learning_rate);
    if (!delays) inner->wait_for_masks();  // With a delay, it would wait for the whole step.
  }
  void deliver() const {
    inner->deliver();
    inner->wait_for_masks();
  }
  template <class Report>
  [[nodiscard]] Report report() const {
    auto const last = inner->report();
    return {last.skipped_steps, last.bytes.total(), last.gradient_norm};
  }
};

struct sparse_adamw::state : waiting_optimizer {};

sparse_adamw::sparse_adamw(rank_link const& link, std::vector<tensor> const& tensors,
                           adamw_settings const& settings)
    : state_(std::make_unique<state>(
          state{{link, optimizer_for<float>(link, tensors, settings), settings.delay != 0}})) {}
sparse_adamw::~sparse_adamw() = default;

void sparse_adamw::add_gradient(std::size_t tensor, float const* gradient) {
  state_->inner->add_gradient(tensor, gradient, /*last=*/true);
}
void sparse_adamw::finish_step(float learning_rate) { state_->finish_step(learning_rate); }
void sparse_adamw::deliver() { state_->deliver(); }
step_result sparse_adamw::result() { return state_->report<step_result>(); }
void sparse_adamw::save(std::string const& folder) { state_->inner->save(folder); }
std::int64_t sparse_adamw::load(std::string const& folder) { return state_->inner->load(folder); }

}  // namespace trainer

#if defined(TRAINER_NCCL) || defined(TRAINER_MPI)

struct sparse_adamw_t : trainer::waiting_optimizer {};

namespace {

template <class T>
T* required(T* pointer, char const* name) {
  return c::required("sparse_adamw", pointer, name);
}

template <class F>
sparse_adamw_status guarded(F const& f) noexcept {
  return static_cast<sparse_adamw_status>(c::status_of(f));  // The two enums have equal values.
}

//! Calls f(*optimizer).
template <class F>
sparse_adamw_status call(sparse_adamw_t* optimizer, F const& f) noexcept {
  return guarded([&] { f(*required(optimizer, "optimizer")); });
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
  return new sparse_adamw_t{
      {link, trainer::optimizer_for<Real>(link, typed, settings), s.delay != 0}};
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

char const* sparse_adamw_error(void) { return c::last_error.data(); }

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
  return call(optimizer, [&](auto& own) { own.inner->add_gradient(tensor, gradient, last); });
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
    *report = own.template report<sparse_adamw_report>();
  });
}

sparse_adamw_status sparse_adamw_save(sparse_adamw_t* optimizer, char const* folder) {
  return call(optimizer, [&](auto& own) { own.inner->save(required(folder, "folder")); });
}

sparse_adamw_status sparse_adamw_load(sparse_adamw_t* optimizer, char const* folder,
                                      int64_t* step) {
  return call(optimizer, [&](auto& own) {
    required(step, "step");
    *step = own.inner->load(required(folder, "folder"));
  });
}

#endif
