// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets the owners of host memory find out, without including MPI, whether MPI still uses it. MPI
//! can cancel neither a send nor a receive that has begun, so both may outlast a failed operation.

#include <atomic>
#include <cstddef>
#include <functional>
#include <mutex>
#include <span>
#include <utility>

#include <scape/config.hpp>

namespace scape::detail {

//! Tracks the memory of unfinished messages. Its functions do not call MPI, and are thread-safe.
class memory_holder {
 public:
  [[nodiscard]] virtual bool holds(std::span<std::byte const> bytes) noexcept = 0;
  //! Takes over the block of a host_buffer if a message uses it, and then frees it after that
  //! message. Returns false if the caller must free the block.
  [[nodiscard]] virtual bool adopt(std::span<std::byte> block) noexcept = 0;

 protected:
  ~memory_holder() = default;
};

//! The holder is null until an MPI communicator fails, and is never destroyed.
inline std::atomic<memory_holder*> mpi_memory_holder = nullptr;

//! Returns whether MPI may still access any of these bytes, although their operation has failed.
[[nodiscard]] inline bool is_held_by_mpi(std::span<std::byte const> bytes) noexcept {
  auto* const holder = mpi_memory_holder.load();
  return holder != nullptr && holder->holds(bytes);
}

//! Registers memory whose owner promises not to free it while MPI holds it. After a failure, peers
//! complete only the sends from such memory, because any other memory may be gone by then.
class guarded_memory {
 public:
  SCAPE_NOINLINE explicit guarded_memory(std::span<std::byte> bytes = {}) noexcept : bytes_(bytes) {
    std::lock_guard const lock(list_mutex);
    next_ = std::exchange(list_head, this);
    if (next_ != nullptr) next_->link_ = &next_;
  }
  guarded_memory(guarded_memory&& other) noexcept : guarded_memory() { *this = std::move(other); }
  SCAPE_NOINLINE guarded_memory& operator=(guarded_memory&& other) noexcept {
    std::lock_guard const lock(list_mutex);
    bytes_ = std::exchange(other.bytes_, {});
    return *this;
  }
  SCAPE_NOINLINE ~guarded_memory() {
    std::lock_guard const lock(list_mutex);
    *link_ = next_;
    if (next_ != nullptr) next_->link_ = link_;
  }

  //! Returns whether all of `part` lies in one registered block.
  [[nodiscard]] static bool contains(std::span<std::byte const> part) noexcept {
    std::less_equal<> const ordered;
    std::lock_guard const lock(list_mutex);
    for (auto const* each = list_head; each != nullptr; each = each->next_) {
      auto const block = each->bytes_;
      if (ordered(block.data(), part.data()) &&
          ordered(part.data() + part.size(), block.data() + block.size()))
        return true;
    }
    return false;
  }

 private:
  // The objects form an intrusive list, so that registering allocates nothing.
  static inline std::mutex list_mutex;
  static inline guarded_memory* list_head = nullptr;

  std::span<std::byte> bytes_;
  guarded_memory* next_ = nullptr;
  guarded_memory** link_ = &list_head;  // This is the pointer that points to this object.
};

}  // namespace scape::detail
