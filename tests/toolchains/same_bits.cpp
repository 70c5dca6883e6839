// SPDX-License-Identifier: Apache-2.0
//! @file
//! Trains with the recommended settings, and prints hashes of the weights that must not depend on
//! the compiler or the CPU. `same_bits save <folder>` runs all steps and saves checkpoints halfway.
//! `same_bits resume <folder>` runs the second half from those checkpoints.

#include <array>
#include <cinttypes>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <random>
#include <span>
#include <stdexcept>
#include <string_view>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/threads.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace {

using scape::detail::at;

constexpr int ranks = 2;
constexpr std::int64_t steps = 40, saved_step = 21, parameters = 9'071;

//! The odd shapes leave a remainder for every vector length.
std::vector<scape::parameter_span> tensors() {
  return {{.name = "up", .offset = 0, .length = 4'096, .columns = 64},
          {.name = "bias", .offset = 4'096, .length = 75, .columns = 1},
          {.name = "down", .offset = 4'171, .length = 4'900, .columns = 98}};
}

//! Returns a number in [-1, 1). Unlike the standard distributions, it is the same with every
//! standard library. The product is exact, so it does not matter whether the compiler fuses it.
float uniform(std::mt19937& random) { return static_cast<float>(random() >> 8) * 0x1p-23F - 1; }

//! Returns a noisy gradient of the squared distance to a fixed target.
std::vector<float> gradient_at(std::vector<float> weights, std::int64_t step, int rank) {
  // NOLINTNEXTLINE(bugprone-random-generator-seed): every run needs the same target
  std::mt19937 target(0), noise(static_cast<unsigned>(1 + step * ranks + rank));
  for (auto& value : weights) value = value - uniform(target) + uniform(noise);
  return weights;
}

//! Returns the hash of the final weights.
std::uint64_t train(scape::thread_communicator& comm,
                    scape::sparse_optimizer_options const& options,
                    std::filesystem::path const& folder, bool resume) {
  auto const spans = tensors();
  scape::layout const layout(parameters, ranks, spans, {.balance = options.density});
  auto opt = scape::make_optimizer<scape::adamw>(comm, layout, options);
  std::vector<float> weights(parameters);
  scape::checkpoint_directory checkpoints(folder);
  if (resume) {
    (void)checkpoints.load(opt.context(), opt, weights);
    if (opt.calls() != saved_step) throw std::runtime_error("no checkpoint in " + folder.string());
  }
  for (auto step = opt.calls(); step < steps; ++step) {
    if (!resume && step == saved_step) checkpoints.save(opt.context(), opt, weights);
    auto const gradient = gradient_at(weights, step, comm.rank());
    opt.set_arguments({.lr = 0.01F, .weight_decay = 0.1F});
    if (options.buckets == 0) {
      opt.step(weights, gradient);
      continue;
    }
    for (auto t = std::ssize(spans) - 1; t >= 0; --t) {
      auto const& span = spans[at(t)];
      opt.add_gradient(t, std::span(gradient).subspan(at(span.offset), at(span.length)));
    }
    opt.finish_step(weights);
  }
  opt.deliver(weights);
  if (weights == std::vector<float>(parameters)) throw std::runtime_error("no weight has moved");
  scape::detail::xxh64 hash;
  hash.add(std::as_bytes(std::span(weights)));
  return hash.value();
}

void print_hash(char const* name, scape::sparse_optimizer_options const& options,
                std::filesystem::path const& folder, bool resume) {
  std::array<std::uint64_t, ranks> hashes = {};
  scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
    hashes[at(comm.rank())] = train(comm, options, folder / name, resume);
  });
  if (hashes[0] != hashes[1]) throw std::runtime_error("the replicas differ");
  std::printf("%016" PRIx64 " %s\n", hashes[0], name);
}

}  // namespace

int main(int argc, char** argv) try {
  std::string_view const mode = argc == 3 ? argv[1] : "";
  bool const resume = mode == "resume";
  if (!resume && mode != "save") throw std::invalid_argument("expected save|resume <folder>");
  scape::sparse_optimizer_options options{.max_norm = 1, .delay = 1, .damping = 8};
  print_hash("whole_gradient", options, argv[2], resume);
  options.buckets = 3;
  print_hash("buckets", options, argv[2], resume);
  options.density = 0.02;
  options.format = scape::wire::ternary;
  options.residual_format = scape::wire::bfloat16;
  print_hash("ternary_with_bfloat16_residual", options, argv[2], resume);
} catch (std::exception const& error) {
  std::fprintf(stderr, "same_bits: %s\n", error.what());
  return 1;
}
