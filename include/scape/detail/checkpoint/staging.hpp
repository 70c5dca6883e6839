// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer's state in host memory, where checkpoints are read and written.

#include <concepts>
#include <cstddef>
#include <span>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/backend.hpp>
#include <scape/detail/checkpoint.hpp>

namespace scape::detail {

//! The sections of the state: in place on the host, and as copies for a device.
template <class Context>
class staged_state {
 public:
  std::vector<checkpoint_section> parts;

  //! `download`: the copies are going to be read.
  staged_state(caller who, std::vector<checkpoint_section> own, bool download)
      : parts(std::move(own)) {
    if constexpr (!std::same_as<Context, host_context>) {
      for (auto& part : parts) {
        auto const device = device_.emplace_back(part.bytes);
        part.bytes = copies_.emplace_back(device.size());
        if (download) runtime<Context>::copy(who, part.bytes.data(), device.data(), device.size());
      }
    }
  }
  void upload(caller who) const {
    for (std::size_t i = 0; i < copies_.size(); ++i) {
      runtime<Context>::copy(who, device_[i].data(), copies_[i].data(), copies_[i].size());
    }
  }

 private:
  std::vector<std::span<std::byte>> device_;
  std::vector<std::vector<std::byte>> copies_;
};

}  // namespace scape::detail
