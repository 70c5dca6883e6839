// SPDX-License-Identifier: Apache-2.0
// The size of a checkpoint, and the memory and reading that a restart on other ranks takes.
//
//     bench_restart FOLDER [parameters]
//
// FOLDER must not exist, and is removed at the end. Ranks are threads. For Linux.

#include <malloc.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <fstream>
#include <new>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace {

namespace fs = std::filesystem;

// Bytes that this thread has allocated and not freed, and their maximum.
thread_local std::int64_t held = 0, peak = 0;

std::int64_t size_of(void* memory) { return static_cast<std::int64_t>(malloc_usable_size(memory)); }

double read_by_thread() {
  std::ifstream io("/proc/thread-self/io");
  std::string name;
  double bytes = 0;
  if (!(io >> name >> bytes)) throw std::runtime_error("cannot read /proc/thread-self/io");
  return bytes;
}

struct job {
  fs::path folder;
  std::int64_t n;
  scape::wire residual;

  //! Calls f(communicator, optimizer, weights) on every rank.
  template <class F>
  void run(int ranks, F const& f) const {
    scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
      auto optimizer = scape::make_optimizer<scape::adamw>(
          comm, scape::layout(n, ranks),
          {.ramp_steps = 0, .buckets = 1, .residual_format = residual});
      std::vector<float> weights(static_cast<std::size_t>(n));
      f(comm, optimizer, weights);
    });
  }
  [[nodiscard]] double per_parameter(double bytes) const { return bytes / static_cast<double>(n); }

  //! No size depends on the values, so it takes no step. Returns the bytes per parameter.
  [[nodiscard]] double save(int ranks, scape::saved_residuals residuals) const {
    fs::remove_all(folder);
    run(ranks, [&](auto&, auto& optimizer, auto& weights) {
      scape::checkpoint_directory(folder).save(optimizer.context(), optimizer, weights, residuals);
    });
    std::uintmax_t bytes = 0;
    for (auto const& file : fs::directory_iterator(folder))
      bytes += file.is_regular_file() ? file.file_size() : 0;
    return per_parameter(static_cast<double>(bytes));
  }
  //! Prints the maxima over the ranks.
  void restart(int ranks) const {
    run(ranks, [&](auto& comm, auto& optimizer, auto& weights) {
      auto const read_before = read_by_thread();
      auto const held_before = peak = held;
      if (!scape::checkpoint_directory(folder).load(optimizer.context(), optimizer, weights))
        throw std::runtime_error("the checkpoint is gone");
      auto const added = static_cast<double>(peak - held_before);
      auto const read = read_by_thread() - read_before;
      auto const state = static_cast<double>(
          optimizer.residual_bytes(optimizer.parameters(), residual) +
          optimizer.first_moment().size_bytes() + optimizer.second_moment().size_bytes() +
          optimizer.weight_residual().size_bytes() + optimizer.ages().size_bytes());
      auto const most = [&](double own) {
        return std::ranges::max(scape::gather(optimizer.context(), comm, own));
      };
      auto const figures = std::vector{most(state), most(added), most(added / state), most(read)};
      if (comm.rank() != 0) return;
      std::printf("  8 to %2d ranks: state %5.2f, added memory %5.2f (%.2f times), read %5.2f\n",
                  ranks, per_parameter(figures[0]), per_parameter(figures[1]), figures[2],
                  per_parameter(figures[3]));
    });
  }
};

void measure(fs::path const& folder, std::int64_t n) {
  std::puts("Bytes per parameter. A rank's state is its optimizer's, without the weights.");
  for (auto const residual : {scape::wire::float32, scape::wire::bfloat16}) {
    for (auto const residuals : {scape::saved_residuals::per_rank, scape::saved_residuals::mean}) {
      job const j{folder, n, residual};
      auto const few = j.save(2, residuals), many = j.save(16, residuals);
      std::printf("%s residual, %s: files of 2 ranks %.2f, of 16 %.2f, of 8 %.2f\n",
                  residual == scape::wire::float32 ? "float32" : "bfloat16",
                  residuals == scape::saved_residuals::mean ? "mean" : "per rank", few, many,
                  j.save(8, residuals));
      for (int const ranks : {6, 12}) j.restart(ranks);
    }
  }
  fs::remove_all(folder);
}

}  // namespace

// Not inlined: GCC would see free() on what it takes for the library's operator new.
[[gnu::noinline]] void* operator new(std::size_t bytes) {
  void* const memory = std::malloc(std::max<std::size_t>(bytes, 1));
  if (memory == nullptr) throw std::bad_alloc();
  peak = std::max(peak, held += size_of(memory));
  return memory;
}
[[gnu::noinline]] void operator delete(void* memory) noexcept {
  held -= size_of(memory);
  std::free(memory);
}
void operator delete(void* memory, std::size_t /*bytes*/) noexcept { operator delete(memory); }

int main(int argc, char** argv) try {
  char* end = nullptr;
  auto const n = argc == 3 ? std::strtoll(argv[2], &end, 10) : 1 << 23;
  if (argc < 2 || argc > 3 || argv[1][0] == '-' || n < 1 || (end != nullptr && *end != '\0')) {
    std::fputs("usage: bench_restart FOLDER [parameters]\n", stderr);
    return 2;
  }
  if (fs::exists(argv[1])) throw std::runtime_error("the folder exists; name a new one");
  measure(argv[1], n);
} catch (std::exception const& e) {
  std::fprintf(stderr, "bench_restart: %s\n", e.what());
  return 1;
}
