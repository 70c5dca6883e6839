// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One replica of one MLP stage on a GPU, for run_in_fixed_order.
//!
//! The device has two communicators: `pipeline` connects the stages of this replica, and `replicas`
//! the replicas of this stage. NCCL kernels of two communicators can deadlock if ranks run them in
//! different orders, so this class never lets them overlap. Passes, transfers and steps share one
//! stream. Only the optimizer's lagged mask all-gather outlives its step, on another stream; it
//! overlaps with the next forward pass, and the next transfer waits for it.

#include <cstddef>
#include <cstdint>
#include <numeric>
#include <scape/comm/nccl.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.cuh>
#include <scape/pipeline/stage_schedule.hpp>
#include <span>
#include <vector>

#include "paci/drift_meter.cuh"
#include "paci/fixed_order.hpp"
#include "paci/launch.cuh"
#include "paci/mlp_kernels.cuh"
#include "paci/mlp_task.hpp"

namespace paci {

struct mlp_training {
  mlp_task task;
  std::int64_t steps = 400;
  std::int64_t window = 2;
  bool flush = false;
  double lr = 3e-3;
  double density = 0.1;  //!< 1: dense, in float32

  [[nodiscard]] scape::stage_schedule_options schedule(int stages, int stage) const {
    return {stages, stage, window, steps * window, flush};
  }
  [[nodiscard]] scape::sparse_optimizer_options optimizer() const {
    return {.density = density,
            .ramp_steps = density < 1 ? steps / 4 : 0,
            .format = density < 1 ? scape::wire::float4 : scape::wire::float32};
  }
};

struct stage_result {
  std::vector<float> weights;
  drift_record drift = {};
  double first_loss = 0, last_loss = 0;  //!< means over a window; of the last stage only
};

//! Every member needs the communicators' device to be current. They throw what the communicators
//! and the optimizer throw: peer_error after the timeout, if a peer has stopped.
class nccl_stage {
 public:
  //! Allocates all device memory, and does not communicate. The rank in `pipeline` is the stage.
  //! Both communicators must outlive the stage.
  nccl_stage(mlp_training const& training, scape::nccl_communicator& pipeline,
             scape::nccl_communicator& replicas)
      : task_(training.task),
        options_(training.schedule(pipeline.size(), pipeline.rank())),
        pipeline_(pipeline),
        replicas_(replicas),
        weights_(task_.initial_weights(options_.stage)),
        optimizer_(scape::make_optimizer<scape::adamw>(
            replicas,
            scape::layout(task_.parameters(), replicas.size(),
                          scape::layout_options{.balance = training.density}),
            training.optimizer(), stream_.get())) {
    optimizer_.set_arguments({.lr = static_cast<float>(training.lr),
                              .gradient_divisor = static_cast<float>(training.window)});
  }

  [[nodiscard]] scape::stage_schedule_options const& options() const { return options_; }

  //! NCCL opens connections at their first use, and allocates memory for them. These two do that
  //! before training, for one communicator at a time, and wait. That also ends the communicators'
  //! start-up period, so a peer that stops early is noticed within the ordinary timeout.
  void connect_pipeline() {
    if (!is_first()) exchange({.peer = options_.stage - 1, .send = true, .receive = true});
    if (!is_last()) exchange({.peer = options_.stage + 1, .send = true, .receive = true});
    pipeline_.synchronize(context());
  }
  void connect_replicas() {
    std::vector<std::int64_t> const counts(static_cast<std::size_t>(replicas_.size()), 1);
    auto const all = std::span<std::byte>(scape::device_span(greetings_));
    auto const send = all.first(counts.size()), receive = all.last(counts.size());
    replicas_.all_gather(context(), send.first(1), receive, counts).wait(context());
    replicas_.exchange(context(), send, counts, receive, counts).wait(context());
    replicas_.synchronize(context());
  }

  // The next four only enqueue. The host waits in the first step, and when it is 16 NCCL operations
  // ahead of the device.

  void forward(std::int64_t micro_batch, std::size_t slot) {
    int const replica = replicas_.rank();
    if (is_first()) for_values(draw_inputs, replica, micro_batch, x_.data().get());
    for_values(layer_forward, weights_.data().get(), x_.data().get(), y_.data().get(), saved(slot));
    if (is_last()) {
      for_values(loss_gradient, replica, micro_batch, y_.data().get(), dy_.data().get(),
                 squares(micro_batch));
    }
    drift_.forward(slot);
  }
  void backward(std::int64_t micro_batch, std::size_t slot) {
    launch(weight_gradient, task_.parameters(), stream_.get(), task_, saved(slot), dy_.data().get(),
           micro_batch % options_.window != 0, gradient_.data().get());
    if (!is_first()) {
      for_values(input_gradient, weights_.data().get(), saved(slot), dy_.data().get(),
                 dx_.data().get());
    }
    drift_.backward(slot);
  }
  //! All replicas skip the step if one has an Inf or a NaN in its gradient.
  void step() {
    optimizer_.step(weights_, gradient_);
    drift_.step(optimizer_.sums().nonfinite);
  }
  void exchange(transfer const& t) {
    optimizer_.wait_for_masks();
    bool const downstream = t.peer > options_.stage;
    scape::device_span const out(downstream ? y_ : dx_), in(downstream ? dy_ : x_);
    scape::nccl_group group;
    auto const sent = t.send ? pipeline_.send<float>(context(), out, t.peer) : scape::nccl_handle();
    auto const received =
        t.receive ? pipeline_.recv<float>(context(), in, t.peer) : scape::nccl_handle();
    group.end();
    sent.wait(context());
    received.wait(context());
  }

  //! For fault injection: enqueues a NaN into the window's gradient.
  void poison_gradient() {
    check_cuda(cudaMemsetAsync(gradient_.data().get(), 0xff, sizeof(float), stream_.get()),
               "cudaMemsetAsync");
  }

  //! Waits for the device, at most for the timeout without progress.
  void synchronize() {
    pipeline_.synchronize(context());
    optimizer_.synchronize();
  }
  //! Call synchronize() first.
  [[nodiscard]] stage_result result() const {
    auto const loss = [&](thrust::device_vector<float> const& sums) {
      auto const values = support::to_host(sums);
      return std::accumulate(values.begin(), values.end(), 0.0) /
             static_cast<double>(task_.values() * options_.window);
    };
    return {support::to_host(weights_), drift_.result(), loss(first_squares_), loss(last_squares_)};
  }

 private:
  template <class T = float>
  static thrust::device_vector<T> zeros(std::int64_t count) {
    return thrust::device_vector<T>(static_cast<std::size_t>(count));
  }
  [[nodiscard]] bool is_first() const { return options_.stage == 0; }
  [[nodiscard]] bool is_last() const { return options_.stage + 1 == options_.stages; }
  [[nodiscard]] scape::cuda_context context() const { return {stream_.get(), {}}; }

  template <class Kernel, class... Arguments>
  void for_values(Kernel kernel, Arguments... arguments) {
    launch(kernel, task_.values(), stream_.get(), task_, arguments...);
  }
  [[nodiscard]] saved_activations saved(std::size_t slot) {
    auto const offset = slot * static_cast<std::size_t>(task_.values());
    return {inputs_.data().get() + offset, slopes_.data().get() + offset};
  }
  [[nodiscard]] float* squares(std::int64_t micro_batch) {
    if (micro_batch < options_.window) return first_squares_.data().get();
    return micro_batch >= options_.micro_batches - options_.window ? last_squares_.data().get()
                                                                   : nullptr;
  }

  mlp_task task_;
  scape::stage_schedule_options options_;
  std::int64_t slots_ = scape::stage_schedule(options_).limit();
  scape::nccl_communicator& pipeline_;
  scape::nccl_communicator& replicas_;
  scape::cuda_stream stream_;
  thrust::device_vector<float> weights_, gradient_ = zeros(task_.parameters());
  // The layer's input and output, and their gradients. Stream order makes one buffer of each
  // enough.
  thrust::device_vector<float> x_ = zeros(task_.values()), y_ = x_, dx_ = x_, dy_ = x_;
  thrust::device_vector<float> inputs_ = zeros(slots_ * task_.values()), slopes_ = inputs_;
  thrust::device_vector<float> first_squares_ = x_, last_squares_ = x_;
  thrust::device_vector<std::byte> greetings_ =
      zeros<std::byte>(std::int64_t{2} * replicas_.size());
  drift_meter drift_{slots_, stream_.get()};
  scape::owning_optimizer<scape::adamw, scape::nccl_communicator> optimizer_;
};

}  // namespace paci
