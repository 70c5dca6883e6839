// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What ranks tell each other about a step of connecting, so that all fail with the same cause.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include <scape/error.hpp>

namespace scape::detail {

//! Returns "rank 1", "ranks 1, 3", or the first few and the number of the others.
[[nodiscard]] inline std::string name_ranks(std::span<int const> ranks) {
  auto const named = ranks.first(std::min<std::size_t>(ranks.size(), 12));
  std::string text = ranks.size() == 1 ? "rank" : "ranks";
  for (int const r : named) text += concat({r == ranks[0] ? " " : ", ", r});
  if (named.size() < ranks.size()) text += concat({" and ", ranks.size() - named.size(), " more"});
  return text;
}

struct gloo_verdict {
  //! A later kind explains more of what has happened than an earlier one.
  enum class kinds : std::int32_t {
    fine,
    disturbed,  //!< A connection has failed, and another attempt may succeed.
    lost,       //!< `peer` is missing, or cannot be reached.
    exhausted,  //!< `peer` lacks descriptors or threads.
    refused,    //!< The arguments are wrong.
  };

  kinds kind = kinds::fine;
  std::int32_t peer = -1;
  std::array<char, 504> characters = {};

  [[nodiscard]] static gloo_verdict of(kinds kind, std::string_view text, int peer = -1) {
    gloo_verdict result{kind, peer};
    text.copy(result.characters.data(), result.characters.size());
    return result;
  }
  [[nodiscard]] bool is_fine() const noexcept { return kind == kinds::fine; }
  [[nodiscard]] std::string text() const {
    return {characters.begin(), std::ranges::find(characters, '\0')};
  }
  void keep_worse(gloo_verdict const& other) noexcept {
    if (other.kind > kind) *this = other;
  }
  void throw_unless_fine(caller who) const {
    if (is_fine()) return;
    if (kind == kinds::refused) who.fail(text());
    if (kind == kinds::exhausted && peer == who.rank)
      throw resource_error(std::string(who.operation), text(), who.rank, who.size);
    throw peer_error(std::string(who.operation), text(), peer, who.rank, who.size);
  }
};

}  // namespace scape::detail
