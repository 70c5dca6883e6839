// SPDX-License-Identifier: Apache-2.0
//! @file
//! composed_adam beside the library's optimizer, on four ranks that are threads.

#include <cstdio>
#include <exception>
#include <vector>

#include <scape/scape.hpp>

#include "composed_adam.hpp"
#include "problem.hpp"

namespace {

template <class Optimizer>
std::vector<float> train(Optimizer& optimizer, int rank) {
  std::vector<float> weights(compose::parameters), gradient(compose::parameters);
  for (int step = 0; step < compose::steps; ++step) {
    for (unsigned i = 0; i < weights.size(); ++i)
      gradient[i] = compose::gradient_of(weights[i], i, rank, step);
    optimizer.step(weights, gradient, {.lr = compose::lr, .weight_decay = compose::weight_decay});
  }
  optimizer.synchronize();
  return weights;
}

template <class Rule>
void run(scape::thread_communicator& comm) {
  auto const options = compose::options();
  scape::layout const layout(compose::parameters, comm.size(),
                             scape::layout_options{.balance = options.density});
  compose::composed_adam<Rule, scape::thread_communicator> composed(
      {}, comm, layout, options.density, options.format);
  auto const weights = train(composed, comm.rank());
  auto library = scape::make_optimizer<Rule>(comm, layout, options);
  compose::compare(Rule::name, comm.rank(), weights, train(library, comm.rank()));
}

}  // namespace

int main() try {
  scape::run_threads(4, run<scape::adams>);
  scape::run_threads(4, run<scape::adamw>);
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
