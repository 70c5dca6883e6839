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

//! Returns the compiler's name for T. Ranks compare these names to detect mismatched types.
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

//! The properties of an operation on which all ranks must agree, apart from the per-rank counts.
struct call_signature {
  call_kind kind = call_kind::barrier;
  int root = -1;                  //!< the root of a broadcast, or the peer of a send or receive
  std::string_view element = {};  //!< name of the element type
  std::string_view op = {};       //!< name of the reduction operator
  std::int64_t element_size = 1;
  std::int64_t total = 0;  //!< number of elements in the call's largest buffer

  [[nodiscard]] std::int64_t bytes() const noexcept { return total * element_size; }
  [[nodiscard]] bool is_send() const noexcept { return kind == call_kind::send; }
  [[nodiscard]] bool is_message() const noexcept { return is_send() || kind == call_kind::recv; }
  //! Given that `rank` started this send or receive, returns the matching call that its peer must
  //! start.
  [[nodiscard]] call_signature other_side(int rank) const noexcept {
    auto other = *this;
    other.kind = is_send() ? call_kind::recv : call_kind::send;
    other.root = rank;
    return other;
  }
  bool operator==(call_signature const&) const = default;
};

struct typed_call : call_signature {
  //! The elements per rank. The span is valid only until the call that starts the operation
  //! returns.
  std::span<std::int64_t const> counts = {};
  std::byte const* send = nullptr;
  std::byte* recv = nullptr;
};

//! Describes a call for an error message, for example "send of 12 float to rank 1".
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
