// SPDX-License-Identifier: Apache-2.0
#include "old_flags.hpp"

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <stdexcept>
#include <utility>
#include <vector>

namespace network {
namespace {

using bytes = std::span<std::byte>;
using const_bytes = std::span<std::byte const>;
using counts = std::span<std::int64_t const>;

// A communicator that gathers one more mask once it knows their size, and then repeats that one.
class without_masks {
 public:
  using context_type = scape::host_context;
  using handle_type = scape::mpi_handle;

  explicit without_masks(scape::mpi_communicator& comm) : comm_(&comm) {}
  [[nodiscard]] int rank() const noexcept { return comm_->rank(); }
  [[nodiscard]] int size() const noexcept { return comm_->size(); }

  handle_type all_gather(context_type const& ctx, const_bytes send, bytes recv, counts sizes) {
    bool const is_mask = mask_bytes_ > 0 && std::ranges::all_of(sizes, [&](std::int64_t n) {
                           return n == mask_bytes_;
                         });
    if (!is_mask) return comm_->all_gather(ctx, send, recv, sizes);
    if (std::exchange(seen_, true)) {
      throw std::runtime_error(
          "--no-masks: another message is as long as a mask; change --density or --parameters");
    }
    if (masks_.empty()) {
      comm_->all_gather(ctx, send, recv, sizes).wait(ctx);
      masks_.assign(recv.begin(), recv.end());
    } else {
      std::ranges::copy(masks_, recv.begin());
    }
    return {};
  }
  handle_type exchange(context_type const& ctx, const_bytes send, counts send_sizes, bytes recv,
                       counts recv_sizes) {
    return comm_->exchange(ctx, send, send_sizes, recv, recv_sizes);
  }

  // Learns the size of a rank's mask from the report, and takes out what was not received.
  void end_step(scape::step_report& report) {
    auto& received = report.bytes.mask;
    if (std::exchange(seen_, false)) {
      received = 0;
    } else if (received > 0) {
      if (mask_bytes_ > 0) throw std::runtime_error("--no-masks: a mask was gathered nevertheless");
      mask_bytes_ = received / (size() - 1);
    }
  }

 private:
  scape::mpi_communicator* comm_;
  std::int64_t mask_bytes_ = 0;
  bool seen_ = false;  // a mask in this step
  std::vector<std::byte> masks_;
};

}  // namespace

void old_flags::add_to(support::command_line& options) {
  options.add_hidden("--compute-share", &compute_share, support::range(0, 0.99));
  options.excludes("--compute-share", "--compute");
  options.add_hidden("--wire", &wire, support::one_of({"2", "4"}));
  options.add_hidden("--lag", &lag, support::range(0, 8));
  options.add_hidden("--masks", &masks);
  options.add_hidden("--no-masks", &no_masks);
  options.excludes("--no-masks", "--masks");
  options.excludes("--no-masks", "--buckets");
  options.excludes("--no-masks", "--delay");
}

void old_flags::apply(scape::sparse_optimizer_options& options) const {
  if (wire) options.format = wire == 2 ? scape::wire::bfloat16 : scape::wire::float32;
  options.lag = lag;
}

step_function make_step_without_masks(scape::mpi_communicator& comm, scape::layout const& layout,
                                      scape::sparse_optimizer_options const& options) {
  struct state {
    without_masks comm;
    step_function step;  // is destroyed before its communicator
  };
  auto const s = std::make_shared<state>(state{without_masks(comm), {}});
  s->step = make_step(s->comm, layout, options);
  return [s](std::span<float> weights, std::span<float> gradient, milliseconds compute) {
    auto report = s->step(weights, gradient, compute);
    s->comm.end_step(report);
    return report;
  };
}

}  // namespace network
