// SPDX-License-Identifier: Apache-2.0

//! @file
//! Times steps over Gloo with and without the delay, while a pause stands in for the backward pass.
//! Dense FP32 messages let a small model send as many bytes as a large one does sparsely.

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/gloo.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace {

constexpr std::size_t warm_up_steps = 3, timed_steps = 11;

void time_steps(scape::gloo_communicator& comm, std::int64_t length,
                std::chrono::milliseconds pause, int delay) {
  auto opt = scape::make_optimizer<scape::adamw>(comm, scape::layout(length, comm.size()),
                                                 {.density = 1,
                                                  .ramp_steps = 0,
                                                  .format = scape::wire::float32,
                                                  .master_weights = false,
                                                  .delay = delay});
  std::vector<float> weights(static_cast<std::size_t>(length)), gradient(weights.size(), 1);
  std::vector<double> seconds;
  while (seconds.size() < warm_up_steps + timed_steps) {
    auto const start = std::chrono::steady_clock::now();
    std::this_thread::sleep_for(pause);
    opt.step(weights, gradient, {.lr = 1e-3F});
    seconds.push_back(
        std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count());
  }
  auto const bytes = opt.deliver(weights).bytes.total();
  std::sort(seconds.begin() + warm_up_steps, seconds.end());
  if (comm.rank() != 0) return;
  std::printf("delay %d: %.3f s per step, %.1f MB received\n", delay,
              seconds[warm_up_steps + timed_steps / 2], 1e-6 * static_cast<double>(bytes));
}

}  // namespace

int main(int argc, char** argv) try {
  if (argc != 6) throw std::invalid_argument("expected HOST:PORT RANK RANKS WEIGHTS MILLISECONDS");
  scape::gloo_communicator comm(argv[1], std::stoi(argv[2]), std::stoi(argv[3]));
  for (int const delay : {1, 0})
    time_steps(comm, std::stoll(argv[4]), std::chrono::milliseconds(std::stoi(argv[5])), delay);
} catch (std::exception const& e) {
  std::fprintf(stderr, "%s: %s\n", argv[0], e.what());
  return 1;
}
