// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Tells the user of a wait that takes long, while it lasts and when it ends.

#include <chrono>
#include <cstddef>
#include <string>
#include <vector>

#include <scape/detail/base/warning.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Only tests change it.
// NOLINTNEXTLINE(*-throwing-static-initialization): It is initialized at compile time.
inline constinit std::chrono::milliseconds long_wait_time(10'000);

//! Watches one wait of a communicator. Until that is long, it only reads the clock.
class long_wait {
 public:
  using clock = std::chrono::steady_clock;

  explicit long_wait(caller who) noexcept : who_(who) {}

  //! Returns when the waiting thread has to call check() again.
  [[nodiscard]] clock::time_point due() const noexcept {
    return awaited_.empty() ? begin_ + long_wait_time : clock::time_point::max();
  }
  //! Warns once the wait is long. missing() returns the ranks that have not done their part.
  template <class F>
  void check(F const& missing) {
    auto const now = clock::now();
    if (now < due()) return;
    // So late a call means that this process was suspended, for which no peer is to blame.
    if (now - due() > std::chrono::seconds(2)) {
      begin_ = now;
    } else {
      tell(missing());
    }
  }
  //! Call it if the operation has succeeded. After a failure, the error tells the rest.
  void end() const {
    if (!awaited_.empty())
      warn(who_, concat({"the wait for ", awaited_, " has ended after ", seconds(), " s"}));
  }

 private:
  SCAPE_COLD void tell(std::vector<int> const& ranks) {
    awaited_ = ranks.empty() ? "the other ranks" : ranks.size() == 1 ? "rank" : "ranks";
    for (std::size_t i = 0; i < ranks.size(); ++i)
      awaited_ += concat({i == 0 ? " " : ", ", ranks[i]});
    warn(who_, concat({"has waited ", seconds(), " s for ", awaited_,
                       "; a rank is late, or its link is slow or down"}));
  }
  [[nodiscard]] std::chrono::seconds::rep seconds() const noexcept {
    return std::chrono::round<std::chrono::seconds>(clock::now() - begin_).count();
  }

  caller who_;
  clock::time_point begin_ = clock::now();
  std::string awaited_;
};

}  // namespace scape::detail
