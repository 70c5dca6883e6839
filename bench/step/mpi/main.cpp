// SPDX-License-Identifier: Apache-2.0

//! @file
//! Times dense and sparse steps over MPI: a run per optimizer and density,
//! appended to network.csv, and all runs of that file as network.html and network.svg.

#include <fmt/format.h>

#include <cstdio>
#include <exception>
#include <filesystem>
#include <string>

#include <scape/comm/mpi.hpp>

#include "measure.hpp"
#include "report.hpp"
#include "results.hpp"
#include "support/command_line.hpp"
#include "support/files.hpp"

int main(int argc, char** argv) {
  using support::range;
  network::settings s;
  std::filesystem::path out = "network_out";
  auto const command = support::command_of(argc, argv);
  support::command_line options("Times dense and sparse steps over MPI; start it with mpirun.");
  options.add("--link", &s.link, "name of the network in the tables", {[](std::string const& name) {
                bool const ok = name.find_first_of(",\n") == name.npos;
                return std::string(ok ? "" : "a cell of network.csv has no comma");
              }});
  options.add("--parameters", &s.elements, "parameters", range(1, 0x1p33));
  options.add("--density", &s.densities, "densities of the sparse runs", range(0, 1));
  options.add("--buckets", &s.buckets, "their buckets; 0: step()", range(0, 1024));
  options.add("--max-norm", &s.max_norms, "their clip limits; 0: none", range(0, 1e30));
  options.add("--delay", &s.delays, "their delays", range(0, 1));
  options.add("--compute", &s.compute, "ms of a sleep for forward and backward", range(0, 1e6));
  options.add("--steps", &s.steps, "timed steps of a run, at most", range(1, 10000));
  options.add("--seconds", &s.seconds, "of a run, after which fewer steps will do", range(0, 1e6));
  options.add("--out", &out, "output folder");
  s.old.add_to(options);
  return support::run_program("network", [&] {
    options.parse(argc, argv);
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
        fmt::print("{}", network::line(m));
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
      fmt::print(stderr, "network: {}\n", e.what());
      throw;  // which ends all processes
    }
  });
}
