// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A debugging check that all ranks are about to run the same operation with the same arguments.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/fnv1a.hpp>
#include <scape/error.hpp>
#include <scape/gather.hpp>

namespace scape {

//! Describes the operation that one rank is about to run, for comparison with the other ranks. Only
//! the first 32 characters of `operation` and the first 16 of `element` are compared. To leave a
//! field unchecked, keep its default on all ranks.
struct agreement {
  std::string_view operation = {};
  std::string_view element = {};  //!< type of the values on the wire
  std::int64_t n = 0;             //!< number of parameters
  std::int64_t shards = 0;
  std::int64_t k = 0;  //!< number of selected values in all shards together
  std::int64_t step = 0;
  std::uint64_t layout = 0;   //!< layout::fingerprint()
  std::uint64_t mask = 0;     //!< hash_of() the global mask
  std::uint64_t weights = 0;  //!< hash_of() the weights, before the first step
};

//! Hashes the bytes of `values`, for use as agreement::mask or agreement::weights.
template <class T>
[[nodiscard]] std::uint64_t hash_of(std::span<T const> values) noexcept {
  detail::fnv1a hash;
  hash.add(std::as_bytes(values));
  return hash.value();
}

namespace detail {

//! An agreement encoded in a fixed number of 64-bit words, so that it can be all-gathered.
struct agreement_record {
  std::array<char, 32> operation = {};
  std::array<char, 16> element = {};
  std::array<std::uint64_t, 7> numbers = {};

  static constexpr std::size_t words = 13;
  static constexpr std::array<char const*, 9> names = {"the operation",
                                                       "the element type",
                                                       "n",
                                                       "the number of shards",
                                                       "k",
                                                       "the step",
                                                       "the layout's fingerprint",
                                                       "the mask's hash",
                                                       "the weights' hash"};

  explicit agreement_record(agreement const& a)
      : numbers{static_cast<std::uint64_t>(a.n),
                static_cast<std::uint64_t>(a.shards),
                static_cast<std::uint64_t>(a.k),
                static_cast<std::uint64_t>(a.step),
                a.layout,
                a.mask,
                a.weights} {
    a.operation.copy(operation.data(), operation.size());
    a.element.copy(element.data(), element.size());
  }

  bool operator==(agreement_record const&) const = default;

  //! Returns the value of the field called names[f], as text.
  [[nodiscard]] std::string field(std::size_t f) const {
    if (f >= 2) return concat({numbers[f - 2]});
    auto const text = f == 0 ? std::string_view(operation.data(), operation.size())
                             : std::string_view(element.data(), element.size());
    return std::string(text.substr(0, text.find('\0')));
  }
};
static_assert(sizeof(agreement_record) == agreement_record::words * sizeof(std::uint64_t));

//! Throws peer_error for the first field that differs between the ranks. The error blames a rank
//! that has the least common value of that field.
SCAPE_COLD inline void expect_same_fields(caller who, std::span<agreement_record const> all) {
  std::vector<std::string> values(all.size());
  auto const votes = [&](std::size_t r) {
    return std::count(values.begin(), values.end(), values[r]);
  };
  for (std::size_t f = 0; f < agreement_record::names.size(); ++f) {
    for (std::size_t r = 0; r < all.size(); ++r) values[r] = all[r].field(f);
    std::size_t most = 0;
    for (std::size_t r = 0; r < all.size(); ++r) {
      if (votes(r) > votes(most)) most = r;
    }
    auto least = most;
    for (std::size_t r = 0; r < all.size(); ++r) {
      if (values[r] != values[most] && (least == most || votes(r) <= votes(least))) least = r;
    }
    if (least == most) continue;
    throw peer_error(std::string(who.operation),
                     concat({"the ranks disagree: ", agreement_record::names[f], " is ",
                             values[least], " on rank ", least, " and ", values[most], " on rank ",
                             most, "; give all ranks the same"}),
                     static_cast<int>(least), who.rank, who.size);
  }
}

}  // namespace detail

//! Collective. Checks that all ranks passed the same agreement. If they did not, every rank throws
//! a peer_error that names the first differing field, two of its values, and a rank in the
//! minority. The check all-gathers 104 bytes per rank, allocates and blocks, so use it only for
//! debugging.
template <communicator C>
void expect_agreement(host_context const& ctx, C& comm, agreement const& own) {
  using record = detail::agreement_record;
  auto const all = gather(ctx, comm, record(own));
  if (std::count(all.begin(), all.end(), all.front()) == comm.size()) return;
  detail::caller const who{own.operation, comm.rank(), comm.size()};
  detail::expect_same_fields(who, all);
}

}  // namespace scape
