// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A typed operation with its element type erased, as the communicators' engines receive it.

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include <scape/detail/base/concat.hpp>

namespace scape::detail {

//! The compiler's spelling of T. Ranks compare types by it.
template <class T>
constexpr std::string_view type_name() noexcept {
#if defined(__GNUC__) || defined(__clang__)
  std::string_view const text = __PRETTY_FUNCTION__;
  auto const begin = text.find("T = ") + 4;
  auto const end = text.find(';', begin);
  return text.substr(begin, (end == text.npos ? text.rfind(']') : end) - begin);
#else
  return __FUNCSIG__;
#endif
}

enum class call_kind { all_gather, reduce_scatter, all_reduce, broadcast, barrier, send, recv };

constexpr std::string_view name_of(call_kind kind) noexcept {
  constexpr std::string_view names[] = {"all_gather", "reduce_scatter", "all_reduce", "broadcast",
                                        "barrier",    "send",           "recv"};
  return names[static_cast<int>(kind)];
}

//! What the ranks must agree on, apart from per-rank counts.
struct call_signature {
  call_kind kind = call_kind::barrier;
  int root = -1;                  //!< of a broadcast, or the peer of a message
  std::string_view element = {};  //!< name of the element type
  std::string_view op = {};       //!< name of the reduction operator
  std::int64_t element_size = 1;
  std::int64_t total = 0;  //!< elements of the largest buffer

  [[nodiscard]] std::int64_t bytes() const noexcept { return total * element_size; }
  [[nodiscard]] bool is_send() const noexcept { return kind == call_kind::send; }
  [[nodiscard]] bool is_message() const noexcept { return is_send() || kind == call_kind::recv; }
  //! The call that the peer must start to complete this message of rank `rank`.
  [[nodiscard]] call_signature other_side(int rank) const noexcept {
    auto other = *this;
    other.kind = is_send() ? call_kind::recv : call_kind::send;
    other.root = rank;
    return other;
  }
  bool operator==(call_signature const&) const = default;
};

struct typed_call : call_signature {
  std::span<std::int64_t const> counts = {};  //!< elements per rank; valid only during the start
  std::byte const* send = nullptr;
  std::byte* recv = nullptr;
};

//! For example "send of 12 float to rank 1".
SCAPE_COLD inline std::string describe(call_signature const& call) {
  std::string text(name_of(call.kind));
  if (!call.element.empty()) {
    text += concat({" of ", call.total, " ", call.element});
  }
  if (call.root >= 0) {
    text += (call.is_send() ? " to rank " : " from rank ") + std::to_string(call.root);
  }
  return text;
}

}  // namespace scape::detail
