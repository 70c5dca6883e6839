// SPDX-License-Identifier: Apache-2.0
//! @file
//! The one C++20 unit. With TRAINER_NCCL, nvcc compiles it as CUDA.

#include "sparse_adamw.hpp"

#include <array>
#include <span>

#include <scape/checkpoint.hpp>
#include <scape/optim/adamw.hpp>
#ifdef TRAINER_NCCL
#include <scape/comm/nccl.hpp>
#include <scape/optim/make_optimizer.cuh>
#else
#include <scape/comm/threads.hpp>
#include <scape/optim/make_optimizer.hpp>
#endif

namespace trainer {

#ifdef TRAINER_NCCL
using communicator = scape::nccl_communicator_ref;

static communicator connect(rank_link const& link) {
  return communicator(link.comm, {.preconnect = true});
}
static cudaStream_t runs_on(rank_link const& link) { return link.stream; }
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
static scape::layout layout_of(std::vector<tensor> const& tensors, int ranks) {
  std::vector<scape::parameter_span> spans;
  std::int64_t n = 0;
  for (auto const& t : tensors) {
    spans.push_back({.name = t.name,
                     .offset = n,
                     .length = static_cast<std::int64_t>(t.length),
                     .policy = t.matrix ? scape::span_policy::sparse : scape::span_policy::always,
                     .group = t.matrix ? 0 : 1});
    n += spans.back().length;
  }
  return {n, ranks, spans};
}

static scape::sparse_optimizer_options options_of(adamw_settings const& settings) {
  return {.density = settings.density,
          .ramp_steps = settings.ramp_steps,
          .beta1 = settings.beta1,
          .beta2 = settings.beta2,
          .epsilon = settings.epsilon,
          .max_norm = settings.max_norm,
          .format = settings.density == 1 ? scape::wire::float32 : scape::wire::float4,
          .buckets = 4};
}

// Each member outlives those below it, which refer to it.
struct sparse_adamw::state {
  rank_link link;
  communicator comm;
  scape::owning_optimizer<scape::adamw, communicator> optimizer;
  std::vector<std::span<float>> weights;
  float weight_decay;

  state(rank_link const& to, std::vector<tensor> const& tensors, adamw_settings const& settings)
      : link(to),
        comm(connect(to)),
        optimizer(scape::make_optimizer<scape::adamw>(comm, layout_of(tensors, comm.size()),
                                                      options_of(settings), runs_on(to))),
        weight_decay(settings.weight_decay) {
    for (auto const& t : tensors) weights.emplace_back(t.weights, t.length);
  }
};

sparse_adamw::sparse_adamw(rank_link const& link, std::vector<tensor> const& tensors,
                           adamw_settings const& settings)
    : state_(std::make_unique<state>(link, tensors, settings)) {}
sparse_adamw::~sparse_adamw() = default;

void sparse_adamw::add_gradient(std::size_t tensor, float const* gradient) {
  state_->optimizer.add_gradient(static_cast<std::int64_t>(tensor),
                                 std::span(gradient, state_->weights.at(tensor).size()));
}

void sparse_adamw::finish_step(float learning_rate) {
  auto& optimizer = state_->optimizer;
  std::array<scape::group_arguments, 2> const groups = {
      {{learning_rate, state_->weight_decay}, {learning_rate, 0}}};
  auto const used = static_cast<std::size_t>(optimizer.parameters().parameter_groups());
  optimizer.set_arguments({.groups = std::span(groups).first(used)});
  optimizer.finish_step(state_->weights);
  optimizer.wait_for_masks();  // the trainer may use its communicator again
}

step_result sparse_adamw::result() {
  auto const report = state_->optimizer.report();
  return {report.skipped_steps, report.bytes.total()};
}

void sparse_adamw::save(std::string const& folder) {
  auto& optimizer = state_->optimizer;
  scape::checkpoint_directory(folder).save(optimizer.context(), optimizer, state_->weights);
}

std::int64_t sparse_adamw::load(std::string const& folder) {
  auto& optimizer = state_->optimizer;
  (void)scape::checkpoint_directory(folder).load(optimizer.context(), optimizer, state_->weights);
  return optimizer.calls();
}

}  // namespace trainer
