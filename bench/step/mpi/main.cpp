// SPDX-License-Identifier: Apache-2.0

//! @file
//! Times dense and sparse steps over MPI: a run per optimizer and density,
//! appended to network.csv, and all runs of that file as network.html and network.svg.

#include <cstdio>
#include <exception>
#include <filesystem>
#include <print>
#include <string>

#include <scape/comm/mpi.hpp>

#include "measure.hpp"
#include "report.hpp"
#include "results.hpp"
#include "support/files.hpp"
#include "support/options.hpp"

int main(int argc, char** argv) {
  using support::range;
  network::settings s;
  std::filesystem::path out = "network_out";
  auto const command = support::command_of(argc, argv);
  CLI::App app("Times dense and sparse steps over MPI; start it with mpirun.");
  app.add_option("--link", s.link, "name of the network in the tables")
      ->check([](std::string const& name) {
        bool const ok = name.find_first_of(",\n") == name.npos;
        return std::string(ok ? "" : "a cell of network.csv has no comma");
      });
  app.add_option("--parameters", s.elements, "parameters")->check(range(1, 0x1p33));
  app.add_option("--density", s.densities, "densities of the sparse runs")->check(range(0, 1));
  app.add_option("--buckets", s.buckets, "their buckets; 0: step()")->check(range(0, 1024));
  app.add_option("--max-norm", s.max_norms, "their clip limits; 0: none")->check(range(0, 1e30));
  app.add_option("--delay", s.delays, "their delays")->check(range(0, 1));
  app.add_option("--compute", s.compute, "ms of a sleep for forward and backward")
      ->check(range(0, 1e6));
  app.add_option("--steps", s.steps, "timed steps of a run, at most")->check(range(1, 10000));
  app.add_option("--seconds", s.seconds, "of a run, after which fewer steps will do")
      ->check(range(0, 1e6));
  app.add_option("--out", out, "output folder");
  return support::run_program("network", [&] {
    support::parse(app, argc, argv);
    scape::mpi_environment const mpi(argc, argv, MPI_THREAD_MULTIPLE);
    try {
      scape::mpi_communicator comm(MPI_COMM_WORLD, {.progress_thread = true});
      bool const first = comm.rank() == 0;
      auto const file = out / "network.csv";
      if (first) {
        if (std::filesystem::exists(file)) static_cast<void>(network::read(file));
      }
      network::measure(comm, s, [&](network::measurement const& m) {
        if (!first) return;
        std::print("{}", network::line(m));
        std::fflush(stdout);
        network::append(file, {m});
      });
      if (first) {
        auto const all = network::read(file);
        support::write_atomically(out / "network.svg", network::svg(all));
        support::write_atomically(out / "network.html", network::html(all, command));
      }
      return 0;
    } catch (std::exception const& e) {
      std::println(stderr, "network: {}", e.what());
      throw;  // which ends all processes
    }
  });
}
