// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A small byte-level GPT with hand-written backward pass on one flat parameter vector, whole or
//! cut into the stages of a pipeline.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <new>
#include <scape/gather.hpp>
#include <scape/layout.hpp>
#include <span>
#include <string>
#include <vector>

#include "support/corpus.hpp"

namespace support {

inline constexpr std::int64_t vocabulary = 256;

struct gpt_shape {
  std::int64_t layers = 2;
  std::int64_t width = 64;  //!< a multiple of `heads`
  std::int64_t heads = 4;
  std::int64_t context = 64;  //!< bytes seen by one prediction
  bool tied = true;           //!< the head's matrix is the token embedding
};

//! One parameter tensor inside the flat vector: a matrix [rows, columns] stored by rows, or a
//! bias or gain, with one row.
struct tensor {
  std::string name;
  std::int64_t offset = 0;
  std::int64_t rows = 1, columns = 0;
  [[nodiscard]] std::int64_t length() const noexcept { return rows * columns; }
};

//! The tensors of a model, in memory order and without gaps. A weight has a row per input.
[[nodiscard]] std::vector<tensor> parameter_tensors(gpt_shape const& shape);
[[nodiscard]] std::int64_t parameter_count(gpt_shape const& shape);

//! The allocator behind `floats`. Eigen groups sums by alignment, so runs give equal bits only if
//! theirs is equal.
template <class T>
struct aligned_allocator {
  using value_type = T;
  static constexpr std::align_val_t alignment{64};
  aligned_allocator() = default;
  template <class U>
  explicit aligned_allocator(aligned_allocator<U> const&) noexcept {}
  T* allocate(std::size_t n) { return static_cast<T*>(::operator new(n * sizeof(T), alignment)); }
  void deallocate(T* p, std::size_t) noexcept { ::operator delete(p, alignment); }
  friend bool operator==(aligned_allocator const&, aligned_allocator const&) { return true; }
};
//! Parameters, gradients, activations.
using floats = std::vector<float, aligned_allocator<float>>;

//! GPT-2 initialisation: N(0, 0.02), output projections scaled by 1/sqrt(2 layers), unit gains,
//! zero biases. A pure function of shape and seed.
[[nodiscard]] floats initial_parameters(gpt_shape const& shape, std::uint64_t seed);

//! Consecutive layers of a model: layer 0 is the embedding, then come the blocks, then the head.
struct layer_range {
  std::int64_t begin = 0, end = 0;
};

//! Which of the model's parameters these layers have: one range. Only models that are not tied can
//! be cut.
struct parameter_range {
  std::int64_t begin = 0, end = 0;
};
[[nodiscard]] parameter_range parameters_of(gpt_shape const& shape, layer_range const& layers);

//! The layout of these parameters for scape. Norms and biases are few and sent in every step; the
//! matrices compete for a place in the mask. At `density`, the shards' messages are equally long.
[[nodiscard]] scape::layout layout_of(gpt_shape const& shape, parameter_range const& range,
                                      int ranks, double density = 1,
                                      scape::topk_scope scope = scape::topk_scope::shard,
                                      int block_length = 1);

//! Linear warm-up over a share of the steps, then a cosine down to a tenth; `step` counts from 0.
[[nodiscard]] double learning_rate(double peak, double warmup, std::int64_t step,
                                   std::int64_t steps);

//! A pre-layer-norm transformer with learned positions, GELU (tanh form) and an output head without
//! bias, or some of its layers. Parameters and gradients are those of its layers. The activations
//! of several batches can be kept, in slots; nothing is allocated after construction. One object
//! per thread. Defined in gpt_model.hpp.
template <class T>
class gpt {
 public:
  //! `rows`: sequences per batch.
  gpt(gpt_shape const& shape, std::int64_t rows);
  gpt(gpt_shape const& shape, std::int64_t rows, layer_range const& layers, std::int64_t slots);
  gpt(gpt&&) noexcept;
  ~gpt();

  //! The head returns the mean cross-entropy in nats per byte, other layers 0. `in` is the `out` of
  //! the layers before, [rows * context, width]; the embedding has no `in`, the head no `out`.
  T forward(std::span<T const> parameters, batch const& b, std::span<T const> in = {},
            std::span<T> out = {}, std::size_t slot = 0);

  //! Once after the slot's forward, with the same batch. Overwrites the gradients, of the
  //! parameters and of `in`. The parameters may have changed since.
  void backward(std::span<T const> parameters, batch const& b, std::span<T> gradient,
                std::span<T const> out_gradient = {}, std::span<T> in_gradient = {},
                std::size_t slot = 0);

 private:
  struct implementation;
  std::unique_ptr<implementation> own_;
};

extern template class gpt<float>;

//! Collective: the mean loss over about `rows` rows that spread evenly over `text`; `b` is
//! overwritten.
template <class Comm>
double held_out_loss(Comm& comm, gpt<float>& model, std::span<float const> parameters,
                     std::span<std::uint8_t const> text, batch& b, std::int64_t rows) {
  rows = std::min(rows, std::ssize(text) / b.context);
  auto const batches = (rows + b.rows() - 1) / b.rows();
  double own = 0, sum = 0;
  for (std::int64_t i = comm.rank(); i < batches; i += comm.size()) {
    take_spread(b, text, i, batches);
    own += double{model.forward(parameters, b)};
  }
  for (double const part : scape::gather(scape::host_context{}, comm, own)) sum += part;
  return sum / static_cast<double>(batches);
}

}  // namespace support
