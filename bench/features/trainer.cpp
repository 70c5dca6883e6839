// SPDX-License-Identifier: Apache-2.0
#include "trainer.h"

#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <span>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/gloo.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/optim/recipe.hpp>
#include <scape/regroup.hpp>

namespace {

trainer_job job;

std::size_t length() { return static_cast<std::size_t>(job.layers * job.width * (job.width + 1)); }
std::span<float> weights() { return {job.weights, length()}; }

auto make_optimizer(scape::gloo_communicator& comm) {
  std::vector<scape::parameter_span> spans;
  std::int64_t offset = 0;
  for (std::int64_t i = 0; i < 2 * job.layers; ++i) {
    bool const is_matrix = i % 2 == 0;
    spans.push_back({.name = std::to_string(i),
                     .offset = offset,
                     .length = is_matrix ? job.width * job.width : job.width,
                     .policy = is_matrix ? scape::span_policy::sparse : scape::span_policy::always,
                     .columns = is_matrix ? job.width : 1});
    offset += spans.back().length;
  }
  auto [options, shards] = scape::settings_of(scape::recipe_name::recommended);
  options.max_norm = 1;
  options.ramp_steps = job.ramp_steps;
  return scape::make_optimizer<scape::adamw>(
      comm, scape::layout(offset, comm.size(), spans, shards), options);
}

struct member {
  member(char const* address, int ranks)
      : comm(address, job.rank, ranks), optimizer(make_optimizer(comm)) {}

  scape::gloo_communicator comm;
  scape::owning_optimizer<scape::adamw, scape::gloo_communicator> optimizer;
};
std::unique_ptr<member> now;

template <class F>
char const* error_of(F const& f) {
  static std::string message;
  try {
    f();
    return nullptr;
  } catch (std::exception const& e) {
    message = e.what();
    return message.c_str();
  }
}

}  // namespace

char const* trainer_start(trainer_job const* given, char const* address) {
  job = *given;
  return error_of([&] { now = std::make_unique<member>(address, job.ranks); });
}

char const* trainer_step() {
  return error_of([] {
    now->optimizer.step(weights(), std::span(job.gradient, length()),
                        {.lr = 1e-3F, .weight_decay = 0.1F});
  });
}

char const* trainer_deliver() {
  return error_of([] { now->optimizer.deliver(weights()); });
}

char const* trainer_save(char const* folder) {
  return error_of([&] {
    scape::checkpoint_directory(folder).save(now->optimizer.context(), now->optimizer, weights());
  });
}

char const* trainer_load(char const* folder) {
  return error_of([&] {
    auto& optimizer = now->optimizer;
    if (!scape::checkpoint_directory(folder).load(optimizer.context(), optimizer, weights()))
      throw std::runtime_error("the folder has no checkpoint");
  });
}

char const* trainer_regroup(char const* address) {
  return error_of([&] {
    auto const ranks = job.ranks - 1;
    auto next = job.rank < ranks ? std::make_unique<member>(address, ranks) : nullptr;
    scape::regroup(now->optimizer.context(), now->comm, next ? &next->optimizer : nullptr,
                   &now->optimizer, weights());
    now = std::move(next);
  });
}

char const* trainer_close() {
  return error_of([] { now.reset(); });
}
