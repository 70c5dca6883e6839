// SPDX-License-Identifier: Apache-2.0
//! @file
//! composed_adam beside the library's optimizer, on four ranks that are threads.

#include <cstdio>
#include <exception>
#include <utility>
#include <vector>

#include <scape/scape.hpp>

#include "composed_adam.hpp"
#include "problem.hpp"

namespace {

template <class Rule>
void run(scape::thread_communicator& comm, int delay, int damping) {
  auto const options = compose::options(delay, damping);
  auto const layout = compose::layout(comm.size());
  compose::composed_adam<Rule, scape::thread_communicator> composed(
      {}, comm, layout, options.density, options.format, damping);
  auto library = scape::make_optimizer<Rule>(comm, layout, options);

  std::vector<float> weights(compose::parameters), gradient(compose::parameters);
  auto const backward = [&](int step) {
    for (unsigned i = 0; i < weights.size(); ++i)
      gradient[i] = compose::gradient_of(weights[i], i, comm.rank(), step);
  };
  delay > 0 ? compose::train_delayed(composed, weights, gradient, backward)
            : compose::train(composed, weights, gradient, backward);
  composed.synchronize();
  auto const result = std::exchange(weights, std::vector<float>(compose::parameters));

  compose::train(library, weights, gradient, backward);
  library.deliver(weights);
  library.synchronize();
  compose::compare(Rule::name, comm.rank(), result, weights, delay, damping);
}

}  // namespace

int main() try {
  scape::run_threads(4, [](scape::thread_communicator& comm) {
    for (auto const& [delay, damping] : {std::pair{0, 0}, {0, 8}, {1, 8}}) {
      run<scape::adams>(comm, delay, damping);
      run<scape::adamw>(comm, delay, damping);
    }
  });
  return 0;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
