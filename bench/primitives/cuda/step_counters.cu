// SPDX-License-Identifier: Apache-2.0

//! @file
//! One rank's steps of a larger run on one device, for a profiler or for step_counters.sh.

#include <cuda_bf16.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <iostream>
#include <random>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/optim/adamw.hpp>
#include <scape/optim/recipe.hpp>
#include <scape/optim/sparse_optimizer.cuh>

#include "support/mirror_communicator.cuh"

namespace {

constexpr auto who = "cuda_step_counters";

template <class T>
void run(scape::layout const& layout, int steps) {
  using runtime = scape::detail::runtime<scape::cuda_context>;
  scape::bench::mirror_communicator<scape::cuda_context> comm(0, layout.shards());
  using optimizer = scape::sparse_optimizer<scape::adamw, decltype(comm)>;
  auto options = scape::settings_of(scape::recipe_name::recommended).options;
  options.ramp_steps = 0;
  options.max_norm = 1;
  std::vector<T> values(static_cast<std::size_t>(layout.size()), T(0.0F));
  auto const bytes = std::span(values).size_bytes();
  scape::device_buffer const storage(optimizer::storage_bytes(layout, options));
  scape::device_buffer const scratch(optimizer::scratch_bytes(layout, options));
  scape::device_buffer const weight_memory(bytes), gradient_memory(bytes);
  auto const upload = [&](scape::device_buffer const& to) {
    runtime::copy(who, to.bytes().data(), values.data(), bytes);
    return std::span(reinterpret_cast<T*>(to.bytes().data()), values.size());
  };
  auto const weights = upload(weight_memory);
  scape::cuda_stream const stream;
  scape::cuda_context const ctx{stream.get(), scratch.bytes()};
  optimizer opt(comm, layout, options, storage.bytes());
  std::minstd_rand random(static_cast<unsigned>(layout.shards()));
  std::normal_distribution<float> normal;
  for (int t = 0; t < steps; ++t) {
    std::ranges::generate(values, [&] { return T(normal(random)); });
    opt.step(ctx, weights, upload(gradient_memory), {});
    opt.synchronize(ctx);
  }
}

}  // namespace

int main(int argc, char** argv) try {
  std::vector<std::string> const words(argv + 1, argv + argc);
  if (words.size() != 5 || (words[3] != "float32" && words[3] != "bfloat16")) {
    throw std::invalid_argument("expected ELEMENTS RANKS BLOCK_LENGTH float32|bfloat16 STEPS");
  }
  constexpr std::int64_t columns = 1024;
  std::int64_t const n = std::stoll(words[0]);
  int const ranks = std::stoi(words[1]);
  if (ranks < 2 || ranks % 2 != 0 || n % (ranks * columns) != 0 || n / ranks < 64 * columns) {
    throw std::invalid_argument(
        "RANKS must be even, and divide ELEMENTS into shards of 64 or more rows of 1024");
  }
  auto const layout =
      scape::bench::repeated_layout({{.length = n / ranks - columns, .columns = columns},
                                     {.length = columns, .policy = scape::span_policy::always}},
                                    ranks, std::stoi(words[2]));
  (words[3] == "float32" ? run<float> : run<__nv_bfloat16>)(layout, std::stoi(words[4]));
} catch (std::exception const& error) {
  std::cerr << who << ": " << error.what() << '\n';
  return 1;
}
