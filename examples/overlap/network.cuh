// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A residual network, y = x + tanh(W x) per layer, that learns to shift its input by one place.
//! It stands in for your model, and its kernels are as plain as possible.

#include <cuda_runtime.h>
#include <thrust/device_vector.h>

#include <cstddef>
#include <numeric>
#include <span>
#include <vector>

#include "../support/device.cuh"

namespace overlap {

inline constexpr int layers = 4, width = 32, batch = 16;
inline constexpr std::size_t layer_size = std::size_t{width} * width;
inline constexpr std::size_t activations = std::size_t{batch} * width;

// A block per row of the result, and a thread per column.

inline __device__ unsigned own_element() { return blockIdx.x * width + threadIdx.x; }

static __global__ void sample(float* x, unsigned seed) {
  auto hash = (seed * 0x9e3779b9U + own_element()) * 0x85ebca6bU;
  hash = (hash ^ hash >> 15) * 0xc2b2ae35U;
  x[own_element()] = static_cast<float>(hash >> 8) * 0x1p-24F - 0.5F;
}
static __global__ void layer_forward(float const* w, float const* x, float* y) {
  float sum = 0;
  for (unsigned j = 0; j < width; ++j)
    sum += w[threadIdx.x * width + j] * x[blockIdx.x * width + j];
  y[own_element()] = x[own_element()] + tanhf(sum);
}
static __global__ void loss_gradient(float const* input, float const* output, float* dy,
                                     float* squares) {
  auto const error = output[own_element()] - input[blockIdx.x * width + (threadIdx.x + 1) % width];
  dy[own_element()] = error / batch;
  squares[own_element()] = error * error;
}
inline __device__ float before_tanh(float const* x, float const* y, float const* dy, unsigned i) {
  return dy[i] * (1 - (y[i] - x[i]) * (y[i] - x[i]));
}
static __global__ void weight_gradient(float const* x, float const* y, float const* dy, float* dw) {
  float sum = 0;
  for (unsigned b = 0; b < batch; ++b)
    sum += before_tanh(x, y, dy, b * width + blockIdx.x) * x[b * width + threadIdx.x];
  dw[own_element()] = sum;
}
static __global__ void input_gradient(float const* w, float const* x, float const* y,
                                      float const* dy, float* dx) {
  float sum = dy[own_element()];
  for (unsigned i = 0; i < width; ++i)
    sum += before_tanh(x, y, dy, blockIdx.x * width + i) * w[i * width + threadIdx.x];
  dx[own_element()] = sum;
}

//! The members but loss() enqueue work on the stream.
class network {
 public:
  explicit network(cudaStream_t stream) : stream_(stream) {}

  void load_batch(unsigned seed) { sample<<<batch, width, 0, stream_>>>(x(0), seed); }
  void forward(int layer) {
    layer_forward<<<batch, width, 0, stream_>>>(w(layer), x(layer), x(layer + 1));
    if (layer + 1 < layers) return;
    loss_gradient<<<batch, width, 0, stream_>>>(x(0), x(layers), dx(layers), squares_.data().get());
  }
  //! Returns the layer's gradient, in the one buffer that all layers share.
  std::span<float const> backward(int layer) {
    auto* const dw = gradient_.data().get();
    weight_gradient<<<width, width, 0, stream_>>>(x(layer), x(layer + 1), dx(layer + 1), dw);
    input_gradient<<<batch, width, 0, stream_>>>(w(layer), x(layer), x(layer + 1), dx(layer + 1),
                                                 dx(layer));
    support::check_cuda(cudaGetLastError(), "a kernel launch");
    return {dw, layer_size};
  }
  //! Of the last batch. The stream must be idle.
  [[nodiscard]] double loss() const {
    auto const squares = support::to_host(squares_);
    return std::reduce(squares.begin(), squares.end(), 0.0) / activations;
  }

  std::vector<thrust::device_vector<float>> weights{layers,
                                                    thrust::device_vector<float>(layer_size)};

 private:
  float* w(int layer) { return weights[static_cast<std::size_t>(layer)].data().get(); }
  float* x(int layer) { return x_.data().get() + static_cast<std::size_t>(layer) * activations; }
  float* dx(int layer) { return dx_.data().get() + static_cast<std::size_t>(layer) * activations; }

  cudaStream_t stream_;
  thrust::device_vector<float> x_ = thrust::device_vector<float>((layers + 1) * activations);
  thrust::device_vector<float> dx_ = x_;
  thrust::device_vector<float> squares_ = thrust::device_vector<float>(activations);
  thrust::device_vector<float> gradient_ = thrust::device_vector<float>(layer_size);
};

}  // namespace overlap
