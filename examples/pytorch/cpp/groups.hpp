// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! torch's process groups, as callbacks: the one that syncs sparsely, and a node's.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/embedding.hpp>

#ifdef __CUDACC__
#include <scape/synchronize.cuh>
#endif

namespace scape::pytorch {

using address = std::uintptr_t;
using addresses = std::vector<address>;
using counts = std::vector<std::int64_t>;
//! Completes an operation that was started. Unless it `blocks`, it may decline and return false.
using waiter = std::function<bool(bool blocks)>;

//! What the caller's process group does, and whose memory it does it with. See concepts.hpp for the
//! two operations.
struct process_group {
  int rank = 0;
  int size = 1;
  //! `bytes` zeros, from which all messages are sent and where they arrive.
  std::function<address(std::size_t bytes)> allocate;
  std::function<waiter(address send, address recv, counts const&)> all_gather;
  std::function<waiter(address send, counts const&, address recv, counts const&)> exchange;
  //! Further such memory, for a step that needs it: see detail::extra_allocator.
  std::function<address(std::size_t bytes)> allocate_extra = {};
};

//! On the host a failed collective throws in its wait, so messages need no seals.
template <class Context>
struct seal_state {
  static void expect_intact(process_group const&) noexcept {}
};

#ifdef __CUDACC__
template <>
struct seal_state<cuda_context> {
  //! Makes the optimizer seal its messages: see detail/comm/sealed.hpp.
  [[nodiscard]] int const* failure_flag() const noexcept { return flag_.get(); }
  //! Throws peer_error once a kernel has found a bad seal. Does not wait.
  void expect_intact(process_group const& group) const {
    if (!flag_.is_raised()) return;
    throw peer_error("sparse_optimizer", detail::device_failure_flag::bad_seal, -1, group.rank,
                     group.size);
  }

 private:
  detail::device_failure_flag flag_{"sparse_optimizer"};
};
#endif

//! Ignores the contexts' streams. torch runs each collective on its own stream, after the work that
//! the step's stream has at that time, which is all that the optimizer's side streams are for.
template <class Context>
class group_communicator : public seal_state<Context> {
 public:
  using context_type = Context;
  class handle_type {
   public:
    explicit handle_type(waiter wait) noexcept : wait_(std::move(wait)) {}
    //! On a stream, a wait that has thrown has ordered nothing. So the next one tries again, or its
    //! caller would launch kernels on a message that may still be arriving.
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
