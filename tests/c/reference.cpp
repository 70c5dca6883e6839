// SPDX-License-Identifier: Apache-2.0
//! @file
//! The training of trainer.c, written with the public C++ calls.

#include <array>
#include <cstdint>
#include <cstring>
#include <span>
#include <vector>

#include <scape/hierarchy/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.hpp>

#include "trainer.h"

namespace scape::testing::c_reference {

//! The spans in the order of the forward pass. Their offsets are those of the trainer's array.
std::vector<parameter_span> spans_in_array(bool up_takes_updates) {
  constexpr std::int64_t matrix = std::int64_t{hidden} * width;
  std::vector<parameter_span> spans = {{.length = norm_at, .columns = width}};
  for (std::int64_t l = 0; l < layers; ++l) {
    spans.push_back({.offset = norm_at + l * width,
                     .length = width,
                     .policy = span_policy::always,
                     .group = 1});
    spans.push_back({.offset = up_at + l * matrix,
                     .length = matrix,
                     .columns = width,
                     .input = up_takes_updates ? span_input::update : span_input::gradient});
    spans.push_back(
        {.offset = down_at + l * matrix, .length = matrix, .columns = width, .transposed = true});
  }
  spans.push_back({.offset = head_at, .length = model_length - head_at, .group = 2, .columns = 1});
  return spans;
}

//! The settings that no case changes are spelled out, which pins the C interface's defaults.
sparse_optimizer_options options_of(scape_settings const& s) {
  return {.density = s.density,
          .ramp_steps = s.ramp_steps == SCAPE_DEFAULT_RAMP ? 64 : s.ramp_steps,
          .max_norm = 1,
          .format = s.format == SCAPE_TERNARY ? wire::ternary : wire::float4,
          .buckets = s.buckets,
          .residual_format = s.residual_format == SCAPE_BFLOAT16 ? wire::bfloat16 : wire::float32,
          .ramp_power = s.ramp_power,
          .delay = s.delay,
          .damping = s.damping,
          .bfloat16_node_sums = s.bfloat16_node_sums,
          .least_density = s.least_density,
          .densities = {s.densities, static_cast<std::size_t>(s.density_count)}};
}

template <class Real, class Ranks>
void train(Ranks& ranks, scape_settings const& s, c_rank const& self, void* result,
           scape_report* last) {
  std::vector<Real> weights(model_length), gradient(model_length);
  std::vector<std::span<Real>> tensors, gradients;
  auto spans = spans_in_array(self.up_takes_updates);
  for (std::int64_t offset = 0; auto& span : spans) {
    tensors.emplace_back(weights.data() + span.offset, span.length);
    gradients.emplace_back(gradient.data() + span.offset, span.length);
    span.offset = offset;
    offset += span.length;
  }
  layout const model(model_length, rank_count, spans, {.block_length = s.block_length});
  auto opt = make_optimizer<adamw>(ranks, model, options_of(s));
  std::array<group_arguments, 3> const groups = {{{0.01F, 0.1F}, {0.01F, 0}, {0.005F, 0.2F}}};
  opt.set_arguments({.groups = groups, .gradient_divisor = 2});

  initialize(weights.data(), s.dtype);
  for (int step = 0; step < step_count; ++step) {
    backward(weights.data(), gradient.data(), s.dtype, ranks.rank(), step);
    for (std::int64_t t = 0; auto const& each : gradients) {
      opt.add_gradient(t, each, /*last=*/false);
      if (step != step_without_head || &each != &gradients.back()) opt.add_gradient(t, each);
      ++t;
    }
    opt.finish_step(tensors);
  }
  auto const report = opt.deliver(tensors);
  opt.synchronize();
  if (ranks.rank() != self.rank) return;
  std::memcpy(result, weights.data(), sizeof(Real) * weights.size());
  last->gradient_norm = report.gradient_norm;
  last->bytes_received = report.bytes.total();
}

}  // namespace scape::testing::c_reference

// To keep the build short, only a hierarchy takes bfloat16.
void train_in_cpp(scape_settings const* settings, c_rank const* self, void* weights,
                  scape_report* last) {
  using scape::testing::c_reference::train;
  auto const& s = *settings;
  scape::run_threads(rank_count, [&](scape::thread_communicator& comm) {
    if (s.ranks_per_node == 1) return train<float>(comm, s, *self, weights, last);
    bool const one_machine = s.ranks_per_node == SCAPE_DETECT_NODES;
    auto nodes = scape::make_hierarchy(comm, one_machine ? rank_count : s.ranks_per_node);
    if (s.dtype == SCAPE_FLOAT32) return train<float>(nodes, s, *self, weights, last);
    train<scape::bfloat16>(nodes, s, *self, weights, last);
  });
}
