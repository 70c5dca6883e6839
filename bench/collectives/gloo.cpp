// SPDX-License-Identifier: Apache-2.0

//! @file
//! The collectives over Gloo, against dense messages on the same connections. Start it once per
//! rank. Only rank 0 runs Google Benchmark, and tells the others each case.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/comm/gloo.hpp>
#include <scape/gather.hpp>

#include "collectives/measure.hpp"
#include "collectives/sweep.hpp"

namespace {

using namespace scape::bench;

//! Gloo's own collectives use one connection per peer, which cannot fill a long link.
class gloo_backend : public host_memory {
 public:
  gloo_backend(std::string const& address, int rank, int ranks)
      : comm(address, rank, ranks), counts_(static_cast<std::size_t>(ranks)) {}

  void reduce_scatter(std::span<float const> send, std::span<float> recv) {
    std::ranges::fill(counts_, static_cast<std::int64_t>(recv.size_bytes()));
    terms_.resize(send.size());
    auto const terms = std::as_writable_bytes(std::span(terms_));
    comm.exchange({}, std::as_bytes(send), counts_, terms, counts_).wait({});
    std::copy_n(terms_.begin(), recv.size(), recv.begin());
    for (auto first = recv.size(); first < terms_.size(); first += recv.size()) {
      for (std::size_t i = 0; i < recv.size(); ++i) recv[i] += terms_[first + i];
    }
  }
  void all_reduce(std::span<float const> send, std::span<float> recv) {
    auto const length = recv.size() / counts_.size();
    auto const own = recv.subspan(length * static_cast<std::size_t>(comm.rank()), length);
    reduce_scatter(send, own);
    all_gather(std::as_bytes(own), std::as_writable_bytes(recv));
  }
  void all_gather(std::span<std::byte const> send, std::span<std::byte> recv) {
    std::ranges::fill(counts_, std::ssize(send));
    comm.all_gather({}, send, recv, counts_).wait({});
  }

  scape::gloo_communicator comm;

 private:
  std::vector<std::int64_t> counts_;
  std::vector<float> terms_;
};

int run(std::span<char* const> arguments) {
  if (arguments.size() != 3)
    throw std::invalid_argument("expected HOST:PORT RANK RANKS, and then the benchmark's flags");
  int const ranks = std::stoi(arguments[2]);
  if (rank_counts(ranks).back() != ranks)
    throw std::invalid_argument("SCAPE_BENCH_RANKS differs from RANKS");
  gloo_backend backend(arguments[0], std::stoi(arguments[1]), ranks);
  // This returns rank 0's case. A case without ranks ends the run.
  auto const broadcast = [&](bench_case const& c) { return scape::gather({}, backend.comm, c)[0]; };
  auto const measure = [&](bench_case const& c) {
    return rank_run(backend, backend.comm, c).measure();
  };
  if (backend.comm.rank() != 0) {
    for (auto c = broadcast({}); c.ranks > 0; c = broadcast({})) measure(c);
    return 0;
  }
  int const code = run_sweep("Gloo", {ranks}, [&](auto const& c) { return measure(broadcast(c)); });
  broadcast({});
  return code;
}

}  // namespace

int main(int argc, char** argv) {
  std::vector<char*> own, flags = {argv[0]};
  for (auto* const each : std::span(argv + 1, argv + argc))
    (each[0] == '-' ? flags : own).push_back(each);
  return bench_main(static_cast<int>(flags.size()), flags.data(), [&] { return run(own); });
}
