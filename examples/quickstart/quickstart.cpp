// SPDX-License-Identifier: Apache-2.0
// Four ranks fit a matrix with AdamW; a step moves 10 % of gradients and weights, in 4 bits.
#include <cstdio>
#include <random>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

int main() {
  constexpr int ranks = 4, steps = 400;
  constexpr std::int64_t rows = 100, columns = 200, n = rows * columns;

  scape::run_threads(ranks, [](scape::thread_communicator& comm) {
    auto const [options, shards] = scape::settings_of(scape::recipe_name::recommended);
    std::vector<scape::parameter_span> const tensors = {{.length = n, .columns = columns}};
    scape::layout const layout(n, comm.size(), tensors, shards);
    auto opt = scape::make_optimizer<scape::adamw>(comm, layout, options);

    std::vector<float> weights(n), gradient(n), target(n);
    std::mt19937 random(0);
    std::uniform_real_distribution<float> uniform(-1.0F, 1.0F);
    for (auto& value : target) value = uniform(random);
    random.seed(static_cast<unsigned>(1 + comm.rank()));  // each rank sees noise of its own
    for (int step = 0; step < steps; ++step) {
      double loss = 0;
      for (std::size_t j = 0; j < weights.size(); ++j) {
        auto const error = weights[j] - target[j];
        loss += 0.5 * error * error / n;
        gradient[j] = error + uniform(random);
      }
      auto const lr = 1e-2F * (1.0F - static_cast<float>(step) / steps);
      auto const& report = opt.step(weights, gradient, {.lr = lr});
      if (comm.rank() == 0 && step % 100 == 99) {
        auto const dense = 2.0 * sizeof(float) * n * (ranks - 1) / ranks;
        std::printf("step %4d  loss %.5f  bytes received %6lld (%.1f %% of dense)\n", step + 1,
                    loss, static_cast<long long>(report.bytes.total()),
                    100.0 * static_cast<double>(report.bytes.total()) / dense);
      }
    }
    opt.deliver(weights);  // the last step's changes
  });
  return 0;
}
