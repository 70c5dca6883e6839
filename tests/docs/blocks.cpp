// SPDX-License-Identifier: Apache-2.0
//! @file
//! Compiles the documentation's blocks of C++, with what their readers have around them. Those for
//! GPUs are in tests/nccl/readme.cuh.

#include <scape/checkpoint.hpp>
#include <scape/gather.hpp>
#include <scape/scape.hpp>
#if __has_include(<mpi.h>)
#include <scape/comm/mpi.hpp>
#include <scape/hierarchy/mpi.hpp>
#endif
#if __has_include(<gloo/context.h>)
#include <scape/comm/gloo.hpp>
#endif

#include <array>
#include <cstdint>
#include <cstdio>
#include <memory>
#include <random>
#include <span>
#include <string>
#include <utility>
#include <vector>

void forward_and_backward(std::span<float const> weights, std::span<float> gradient);
float learning_rate(std::int64_t step);

struct network {
  std::vector<float> w1, b1, w2, b2, dw1, db1, dw2, db2;
  void forward_and_backward();
  void forward();
  std::span<float const> backward(std::int64_t tensor);
};

void from_adamw(scape::thread_communicator& comm, network& net, std::int64_t steps) {
#include "optimizer_1.inc"
#include "optimizer_2.inc"
#include "optimizer_3.inc"
}

void in_buckets(scape::thread_communicator& comm, scape::layout const& layout, network& net,
                std::vector<float>& weights, std::int64_t steps) {
  constexpr int micro_batches = 4;
#include "overlap_1.inc"
}

void damp_around(scape::host_context const& ctx, scape::thread_communicator& comm,
                 scape::layout const& layout, std::vector<float>& weights,
                 std::vector<float>& gradient, std::int64_t steps,
                 void optimizer_step(std::span<float>, std::span<float const>)) {
#include "primitives_10.inc"
}

struct job {
  scape::thread_communicator comm;
  scape::owning_optimizer<scape::adamw, scape::thread_communicator> opt;
};
std::unique_ptr<job> make_job_of_survivors();

void through_losses(std::unique_ptr<job> now, std::vector<float>& weights,
                    std::vector<float>& gradient, std::int64_t steps) {
#include "regroup_1.inc"
}

using adamw = scape::sparse_optimizer<scape::adamw, scape::thread_communicator>;

void keep_checkpoints(scape::host_context const& ctx, adamw& opt, std::vector<float>& weights,
                      std::int64_t steps) {
#include "checkpoints_1.inc"
}

void step_in_three_parts(scape::host_context const& ctx, adamw& opt, std::span<float> weights,
                         std::span<float> gradient, float lr, void add_over_model_group(double*)) {
#include "sites_6.inc"
}

void across_sites(scape::owning_optimizer<scape::adamw, scape::thread_communicator>& opt,
                  std::vector<float>& weights, std::int64_t steps, std::int64_t tensors,
                  void forward(std::int64_t, std::int64_t),
                  std::span<float const> backward(std::int64_t)) {
#include "sites_2.inc"
}

#if __has_include(<gloo/context.h>)
void start_gloo(int rank, int size) {
#include "communicators_1.inc"
}

namespace guide_page {
#include "guide_1.inc"  // its headers are included above
}
#endif

#if __has_include(<mpi.h>)
void start_mpi(int argc, char** argv) {
#include "communicators_2.inc"
}

void train_on_nodes(std::int64_t n, std::vector<scape::parameter_span> const& spans,
                    std::int64_t steps, std::vector<float>& weights, std::vector<float>& gradient) {
#include "sites_4.inc"
}
#endif
