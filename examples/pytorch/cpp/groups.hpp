// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Wraps torch's process groups as callbacks: the group that syncs sparsely, and the group of ranks
//! within a node.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

#ifdef __CUDACC__
#include <scape/synchronize.cuh>
#endif

namespace scape::pytorch {

using address = std::uintptr_t;
using addresses = std::vector<address>;
using counts = std::vector<std::int64_t>;
//! Completes a running collective. If `blocks` is false, it may return false instead of waiting.
using waiter = std::function<bool(bool blocks)>;

//! Callbacks for a process group's collectives, and for allocating the memory that they work on.
//! concepts.hpp specifies all_gather and exchange, which is an all-to-all-v.
struct process_group {
  int rank = 0;
  int size = 1;
  //! Allocates `bytes` zeroed bytes. All send and receive buffers must lie in such memory.
  std::function<address(std::size_t bytes)> allocate;
  std::function<waiter(address send, address recv, counts const&)> all_gather;
  std::function<waiter(address send, counts const&, address recv, counts const&)> exchange;
  //! Allocates temporary memory for a step with unusually large messages: see
  //! detail::extra_allocator.
  std::function<address(std::size_t bytes)> allocate_extra = {};
};

//! Tracks whether a message has failed its checksum. The host's version does nothing, because a
//! failed collective throws when it is waited for, so messages need no checksums.
template <class Context>
struct seal_state {
  static void expect_intact(process_group const&) noexcept {}
};

#ifdef __CUDACC__
template <>
struct seal_state<cuda_context> {
  //! Returns the flag that kernels set on a checksum mismatch. The presence of this member makes
  //! the optimizer add checksums to its messages: see detail/comm/sealed.hpp.
  [[nodiscard]] int const* failure_flag() const noexcept { return flag_.get(); }
  //! Throws peer_error if a kernel has found a checksum mismatch. Does not wait for the device.
  void expect_intact(process_group const& group) const {
    if (!flag_.is_raised()) return;
    throw peer_error("sparse_optimizer", detail::device_failure_flag::bad_seal, -1, group.rank,
                     group.size);
  }

 private:
  detail::device_failure_flag flag_{"sparse_optimizer"};
};
#endif

//! A scape communicator over a torch process group. It ignores the stream of the context that it is
//! given. torch already runs each collective on a separate stream, after the work enqueued so far
//! on the step's stream, which gives the overlap that the optimizer's side streams exist for.
template <class Context>
class group_communicator : public seal_state<Context> {
 public:
  using context_type = Context;
  class handle_type {
   public:
    explicit handle_type(waiter wait) noexcept : wait_(std::move(wait)) {}
    //! Waits for the collective. On CUDA, a wait that throws has not made the stream wait, so the
    //! next call tries again. Otherwise kernels could read a message that is still arriving.
    void wait(Context const&) {
      if constexpr (std::same_as<Context, host_context>) {
        if (auto const wait = std::exchange(wait_, nullptr)) wait(true);
      } else if (wait_) {
        wait_(true);
        wait_ = nullptr;
      }
    }
    bool ready(Context const&) {
      if (wait_ && wait_(false)) wait_ = nullptr;
      return !wait_;
    }

   private:
    waiter wait_;
  };

  explicit group_communicator(process_group const& group) noexcept : group_(&group) {}
  [[nodiscard]] int rank() const noexcept { return group_->rank; }
  [[nodiscard]] int size() const noexcept { return group_->size; }

  handle_type all_gather(Context const&, std::span<std::byte const> send, std::span<std::byte> recv,
                         std::span<std::int64_t const> sizes) {
    this->expect_intact(*group_);
    return handle_type(group_->all_gather(at(send), at(recv), {sizes.begin(), sizes.end()}));
  }
  handle_type exchange(Context const&, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_sizes, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_sizes) {
    this->expect_intact(*group_);
    return handle_type(group_->exchange(at(send), {send_sizes.begin(), send_sizes.end()}, at(recv),
                                        {recv_sizes.begin(), recv_sizes.end()}));
  }
  void synchronize(Context const& ctx) const {
    detail::runtime<Context>::finish("synchronize", ctx);
    this->expect_intact(*group_);
  }

 private:
  static address at(std::span<std::byte const> bytes) noexcept {
    return reinterpret_cast<address>(bytes.data());
  }
  process_group const* group_;
};

//! The ranks that average their gradients densely, for hierarchical sync.
struct node_group {
  std::shared_ptr<detail::node_plan const> plan;  //!< null for flat sync
  detail::node_calls calls;
  wire sums = wire::float32;  //!< with buckets, the type in which a rank's gradients add up
};

}  // namespace scape::pytorch
