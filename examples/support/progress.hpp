// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <unistd.h>

#include <chrono>
#include <cstdint>
#include <cstdio>
#include <print>
#include <string>

namespace support {

//! Progress on stderr: one live line on a terminal, a line per tenth elsewhere.
struct progress {
  std::int64_t first, all;  //!< done already, and in all
  bool quiet;

  using clock = std::chrono::steady_clock;
  clock::time_point start = clock::now(), shown = {};
  bool terminal = isatty(STDERR_FILENO) == 1;

  void update(std::int64_t done, std::string const& status) {
    auto const now = clock::now();
    bool const due = terminal ? now - shown > std::chrono::milliseconds(100)
                              : 10 * done / all != 10 * (done - 1) / all;
    if (quiet || (!due && done != all)) return;
    shown = now;
    double const seconds = std::chrono::duration<double>(now - start).count();
    std::print(stderr, "{}{}/{}  {}  {:.0f} s left{}", terminal ? "\r" : "", done, all, status,
               seconds * static_cast<double>(all - done) / static_cast<double>(done - first),
               terminal && done != all ? "\x1b[K" : "\n");
  }
};

}  // namespace support
