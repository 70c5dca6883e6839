// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Stands in for a trainer's model: a linear layer that learns to copy its first inputs, on the CPU
//! or on a GPU. A pause gives each micro-batch the time that the command line asks for.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <functional>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include <scape/scape.hpp>

#include "membership.hpp"

inline constexpr std::int64_t global_batch = 16;  //!< It counts micro-batches.
inline constexpr int fan_out = 16, fan_in = 32;
inline constexpr int matrix_size = fan_out * fan_in, model_size = matrix_size + fan_out;

SCAPE_HOST_DEVICE inline float input_of(std::int64_t sample, int column) {
  auto bits = static_cast<unsigned>(sample * fan_in + column + 1) * 2654435761U;
  bits = (bits ^ (bits >> 15)) * 2246822519U;
  return bits >> 31 != 0 ? 1.0F : -1.0F;
}

//! Writes the gradient of one output's squared error.
SCAPE_HOST_DEVICE inline void backward_row(float const* weights, float* gradient,
                                           std::int64_t sample, int row) {
  auto error = weights[matrix_size + row] - input_of(sample, row);
  for (int i = 0; i < fan_in; ++i) error += weights[row * fan_in + i] * input_of(sample, i);
  for (int i = 0; i < fan_in; ++i)
    gradient[row * fan_in + i] = error * input_of(sample, i) / fan_out;
  gradient[matrix_size + row] = error / fan_out;
}

#ifdef __CUDACC__
static __global__ void backward_rows(float const* weights, float* gradient, std::int64_t sample) {
  backward_row(weights, gradient, sample, static_cast<int>(threadIdx.x));
}

class processor {
 public:
  explicit processor(int local_rank) : device_(use_device(local_rank)) {}
  [[nodiscard]] scape::cuda_context context() const { return {stream_.get(), {}}; }

 protected:
  using buffer = scape::device_buffer;
  void compute(float const* weights, float* gradient, std::int64_t sample) const {
    backward_rows<<<1, fan_out, 0, stream_.get()>>>(weights, gradient, sample);
  }
  static void copy(void* to, void const* from, std::size_t bytes) {
    cudaMemcpy(to, from, bytes, cudaMemcpyDefault);
  }

 private:
  static int use_device(int device) {
    if (auto const code = cudaSetDevice(device); code != cudaSuccess) {
      throw std::runtime_error(std::string("each rank of a site needs a GPU: ") +
                               cudaGetErrorString(code));
    }
    return device;
  }
  [[maybe_unused]] int device_;
  scape::cuda_stream stream_;
};
#else
class processor {
 public:
  explicit processor(int) {}
  [[nodiscard]] static scape::host_context context() { return {}; }

 protected:
  using buffer = scape::host_buffer;
  static void compute(float const* weights, float* gradient, std::int64_t sample) {
    for (int row = 0; row < fan_out; ++row) backward_row(weights, gradient, sample, row);
  }
  static void copy(void* to, void const* from, std::size_t bytes) { std::memcpy(to, from, bytes); }
};
#endif

class model : public processor {
  buffer memory_{sizeof(float) * 2 * model_size};

 public:
  explicit model(arguments const& given)
      : processor(given.local_rank),
        steps(given.steps),
        pause_(given.micro_batch_time),
        logs_(given.local_rank == 0) {
    std::setvbuf(stdout, nullptr, _IOLBF, 0);
  }

  [[nodiscard]] static scape::layout layout(int ranks) {
    return {model_size,
            ranks,
            {{.name = "weight", .offset = 0, .length = matrix_size, .columns = fan_in},
             {.name = "bias",
              .offset = matrix_size,
              .length = fan_out,
              .policy = scape::span_policy::always}},
            scape::settings_of(scape::recipe_name::recommended).shards};
  }
  [[nodiscard]] static scape::sparse_optimizer_options options() {
    auto result = scape::settings_of(scape::recipe_name::recommended).options;
    result.max_norm = 1;
    result.buckets = 2;
    return result;
  }
  [[nodiscard]] float learning_rate(std::int64_t step) const {
    return step >= steps ? 0 : 0.02F * static_cast<float>(steps - step) / static_cast<float>(steps);
  }
  [[nodiscard]] bool saves_at(std::int64_t step) const {
    return step > 0 && (step % 20 == 0 || step == steps);
  }

  //! Runs the forward and backward pass of one micro-batch.
  void backward(auto& opt, scape::micro_batch part) {
    compute(weights.data(), gradient_.data(), opt.calls() * global_batch + part.index);
    std::this_thread::sleep_for(pause_);
    opt.add_gradient(1, gradient_.last(fan_out), part.last);
    opt.add_gradient(0, gradient_.first(matrix_size), part.last);
    ++computed_;
  }

  void log(std::optional<scape::loaded_checkpoint> const& loaded) const {
    if (logs_ && loaded) {
      std::printf("resumed at step %ld; %zu shards were lost\n", long{loaded->set.step},
                  loaded->lost.size());
    }
  }
  void log(scape::regroup_result const& result) const {
    if (!logs_) return;
    std::printf("regrouped at step %ld; %zu shards were lost\n", long{result.step},
                result.lost.size());
  }
  //! Logs every tenth step and the last one. Returns whether another step follows.
  bool log(auto& opt) {
    bool const goes_on = opt.calls() < steps;
    auto const now = std::chrono::steady_clock::now();
    std::chrono::duration<double, std::milli> const took = now - std::exchange(last_step_, now);
    auto const computed = std::exchange(computed_, 0);
    if (!logs_ || (goes_on && opt.calls() % 10 != 5)) return goes_on;
    static_cast<void>(opt.report());  // It waits for the weights, but not for the delayed step.
    std::vector<float> w(model_size);
    copy(w.data(), weights.data(), weights.size_bytes());
    double loss = 0;
    for (std::size_t i = 0; i < w.size(); ++i) {
      double const error = w[i] - (i < matrix_size && i / fan_in == i % fan_in ? 1.0F : 0.0F);
      loss += error * error / fan_out;
    }
    std::printf("step %ld: %d ranks, %d micro-batches here, %.0f ms, loss %.4f, weights %016zx\n",
                long{opt.calls()}, opt.parameters().shards(), computed, took.count(), loss,
                std::hash<std::string_view>()({reinterpret_cast<char*>(w.data()), 4 * w.size()}));
    return goes_on;
  }

  std::span<float> weights{reinterpret_cast<float*>(memory_.bytes().data()), model_size};
  std::int64_t steps;

 private:
  std::span<float> gradient_{weights.data() + model_size, model_size};
  std::chrono::milliseconds pause_;
  bool logs_;
  int computed_ = 0;
  std::chrono::steady_clock::time_point last_step_;
};
