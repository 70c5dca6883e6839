// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <algorithm>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/base/warning.hpp>

namespace scape::testing {

//! Collects the warnings of all threads while it lives.
class warning_log {
 public:
  warning_log() {
    texts.clear();
    detail::show_warning = [](char const* text) {
      std::lock_guard const lock(mutex);
      texts.emplace_back(text);
    };
  }
  warning_log(warning_log const&) = delete;
  warning_log& operator=(warning_log const&) = delete;
  ~warning_log() { detail::show_warning = detail::print_warning; }

  //! The number of warnings that contain `part`.
  [[nodiscard]] static auto count(std::string_view part = "") {
    std::lock_guard const lock(mutex);
    return std::ranges::count_if(
        texts, [&](std::string const& text) { return text.find(part) != std::string::npos; });
  }

  static inline std::mutex mutex;
  static inline std::vector<std::string> texts;
};

}  // namespace scape::testing
