// SPDX-License-Identifier: Apache-2.0

// training <folder> <steps> <deadline in ms>: trains from the newest checkpoint in the folder until
// so many steps are taken, and saves every one. What the ranks know together is printed after the
// start and at the end. pid-<rank> in the folder names the processes.

#include <mpi.h>
#include <unistd.h>

#include <charconv>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/mpi.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/gather.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "support/backend.hpp"
#include "support/optimizer_rig.hpp"
#include "support/rank_data.hpp"

namespace {

using namespace scape::testing;
using rig_type = optimizer_rig<host_backend, scape::adamw, scape::mpi_communicator>;

constexpr std::int64_t n = 5000;

std::int64_t number(std::string_view text) {
  std::int64_t value = 0;
  auto const [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  if (error != std::errc() || end != text.data() + text.size()) {
    throw std::invalid_argument("not a number: " + std::string(text));
  }
  return value;
}

//! Every rank's values, one after the other.
std::vector<float> gathered(rig_type& r, scape::mpi_communicator& comm,
                            std::span<float const> own) {
  std::vector<std::int64_t> counts;
  std::int64_t total = 0;
  for (auto const n_of_rank : scape::gather(r.ctx, comm, std::ssize(own))) {
    counts.push_back(n_of_rank * std::int64_t{sizeof(float)});
    total += n_of_rank;
  }
  std::vector<float> all(at(total));
  comm.all_gather(r.ctx, std::as_bytes(own), std::as_writable_bytes(std::span(all)), counts)
      .wait(r.ctx);
  return all;
}

template <class T>
unsigned long long hash_of(std::vector<T> const& values) {
  scape::detail::xxh64 hash;
  hash.add(std::as_bytes(std::span(values)));
  return hash.value();
}

//! Weights, first moment of all shards, and 12 times the mean of what is unsent.
void print_state(rig_type& r, scape::mpi_communicator& comm, char const* when) {
  auto const m = gathered(r, comm, r.optimizer.first_moment());
  auto const residuals = gathered(r, comm, r.optimizer.residual());
  std::vector<double> unsent(at(n));
  for (std::size_t i = 0; i < residuals.size(); ++i) {
    unsent[i % at(n)] += 12.0 / comm.size() * double{residuals[i]};
  }
  if (comm.rank() != 0) return;
  std::printf("%s: step %lld weights %016llx moment %016llx unsent %016llx\n", when,
              static_cast<long long>(r.steps()), hash_of(r.weights), hash_of(m), hash_of(unsent));
}

void train(scape::mpi_communicator& comm, std::filesystem::path const& folder, std::int64_t steps) {
  std::ofstream(folder / ("pid-" + std::to_string(comm.rank()))) << ::getpid() << '\n';
  auto o = exact_options(0.05);
  rig_type r(comm, {n, comm.size()}, o);
  scape::checkpoint_directory checkpoints(folder);
  auto const loaded = checkpoints.load(r.ctx, r.optimizer, std::span(r.weights));
  if (loaded && !loaded->passed_over.empty()) std::puts(loaded->passed_over.c_str());
  print_state(r, comm, "start");
  while (r.steps() < steps) {
    r.step(integer_gradient(11, comm.rank(), r.steps(), n));
    checkpoints.save(r.ctx, r.optimizer, std::span<float const>(r.weights));
  }
  print_state(r, comm, "end");
}

}  // namespace

int main(int argc, char** argv) {
  try {
    scape::mpi_environment const mpi(argc, argv);
    try {
      if (argc != 4) throw std::invalid_argument("training <folder> <steps> <deadline in ms>");
      std::filesystem::create_directories(argv[1]);
      scape::mpi_communicator comm(MPI_COMM_WORLD,
                                   {.deadline = std::chrono::milliseconds(number(argv[3]))});
      train(comm, argv[1], number(argv[2]));
      return 0;
    } catch (std::exception const& e) {
      std::fprintf(stderr, "%s\n", e.what());
      throw;
    }
  } catch (std::exception const&) {
    return 1;
  }
}
