// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Format 6, in which an optimizer's state is saved, one file per rank.
//!
//! Little-endian, numbers of 64 bits but for the version: "scapeopt", the version (32 bits); rank,
//! number of ranks P, lag, steps, skipped steps; the update rule's name; the number of tensors, and
//! name and length of each; the P + 1 shard boundaries; beta1; a hash of all before. Then the
//! sections, each with its size in bytes, and a hash of the whole. A text is its length and its
//! bytes, a hash is XXH64. Nothing in a file is used before it was compared with the layout and its
//! hash was right.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <ostream>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! What a state belongs to besides the layout, and how far it has come.
struct checkpoint_header {
  std::string rule;  //!< its name
  std::int64_t lag = 0;
  std::int64_t step = 0;
  std::int64_t skipped = 0;
  double beta1 = 0;  //!< the residual has gradients times 1 - beta1
  //! rest_section holds whole master weights, as format 2 stored them: see master_weights.hpp.
  bool whole_master_weights = false;
};

//! The owner's weights minus the model's, and that section's name while it holds them whole.
inline constexpr std::string_view rest_section = "rest of weights";
inline constexpr std::string_view master_section = "master weights";

//! How a part of the state is spread over the ranks.
enum class spread : std::uint8_t {
  summed,   //!< every rank has n floats of its own; their mean counts
  sharded,  //!< every rank has its shard's elements
  masks     //!< every rank has the same global masks, one after the other
};

//! A backend's runtime::copy.
using copy_function = void (*)(caller, void* to, void const* from, std::size_t bytes);

//! Elements that pass through host memory at a time, on their way to or from a file.
template <class T>
inline constexpr std::size_t piece_length = (std::size_t{1} << 20) / sizeof(T);

//! Calls f with consecutive pieces of `values`, copied to the host.
template <class T, class F>
void for_each_piece(caller who, copy_function copy, std::span<T const> values, F const& f) {
  std::vector<T> piece;
  for (; !values.empty(); values = values.subspan(piece.size())) {
    piece.resize(std::min(values.size(), piece_length<T>));
    copy(who, piece.data(), values.data(), piece.size() * sizeof(T));
    f(piece);
  }
}

//! A part of an optimizer's state.
struct checkpoint_section {
  std::string_view name;
  spread kind;
  std::size_t element;  //!< bytes
  std::span<std::byte> bytes;
  bool required = true;                              //!< or else all 0 where a file lacks it
  copy_function copy = runtime<host_context>::copy;  //!< reaches `bytes`

  template <class T>
  checkpoint_section(std::string_view title, spread how, std::span<T> values)
      : name(title), kind(how), element(sizeof(T)), bytes(std::as_writable_bytes(values)) {}
};

inline constexpr std::array<char, 8> checkpoint_magic = {'s', 'c', 'a', 'p', 'e', 'o', 'p', 't'};
inline constexpr std::uint32_t checkpoint_version = 6;

inline void save_checkpoint(caller who, std::ostream& out, checkpoint_header const& header,
                            layout const& layout, std::span<checkpoint_section const> sections) {
  hashing_writer to(who, out);
  to.write(checkpoint_magic);
  to.value(checkpoint_version);
  to.write(
      std::array<std::int64_t, 5>{who.rank, who.size, header.lag, header.step, header.skipped});
  to.text(header.rule);
  to.value(std::int64_t{std::ssize(layout.spans())});
  for (auto const& tensor : layout.spans()) {
    to.text(tensor.name);
    to.value(tensor.length);
  }
  to.write(layout.boundaries());
  to.value(header.beta1);
  to.hash();
  to.value(std::int64_t{std::ssize(sections)});
  for (auto const& section : sections) {
    to.text(header.whole_master_weights && section.name == rest_section ? master_section
                                                                        : section.name);
    to.value(std::uint64_t{section.bytes.size()});
    for_each_piece(who, section.copy, std::as_bytes(section.bytes),
                   [&](auto const& piece) { to.write(piece); });
  }
  to.hash();
}

//! The header fields of one file that all formats share. The loader validates them.
struct stored_header {
  std::uint32_t version = 0;
  std::int64_t rank = 0;
  std::int64_t lag = 0;
  std::int64_t step = 0;
  std::int64_t skipped = 0;
  std::vector<std::int64_t> boundaries = {};  //!< of the shards that were saved
  double beta1 = 0;
};

inline void expect_tensors(hashing_reader const& from, layout const& layout,
                           std::span<std::string const> names,
                           std::span<std::int64_t const> lengths) {
  auto const spans = layout.spans();
  auto const text = [](std::string const& name, std::int64_t length) {
    return "'" + name + "' of " + std::to_string(length) + " elements";
  };
  auto const refuse = [&](std::size_t i, std::string const& there, std::string const& here) {
    from.fail("tensor " + std::to_string(i) + " in the file is " + there + ", expected " + here +
              "; a state belongs to tensors of the same names, lengths and order");
  };
  for (std::size_t i = 0; i < std::max(names.size(), spans.size()); ++i) {
    auto const there = i < names.size() ? text(names[i], lengths[i]) : "missing";
    auto const here = i < spans.size() ? text(spans[i].name, spans[i].length) : "none";
    if (there != here) refuse(i, there, here);
  }
}

//! Reads the header after magic and version. Refuses another rule, model or number of ranks.
inline stored_header read_header(hashing_reader& from, checkpoint_header const& expected,
                                 layout const& layout, int ranks) {
  auto const [rank, size, lag, step, skipped] = from.value(std::array<std::int64_t, 5>{});
  from.expect_same("the number of ranks", size, std::int64_t{ranks});
  auto const rule = from.text();
  std::vector<std::string> names;
  std::vector<std::int64_t> lengths, boundaries;
  auto const tensors = from.number();
  if (tensors < 0 || tensors > std::ssize(layout.spans()) + 10'000) {
    from.fail("the file has " + std::to_string(tensors) + " tensors, expected " +
              std::to_string(layout.spans().size()));
  }
  for (auto left = tensors; left > 0; --left) {
    names.push_back(from.text());
    lengths.push_back(from.number());
  }
  for (std::int64_t i = 0; i <= size; ++i) boundaries.push_back(from.number());
  auto const beta1 = from.value(double{});
  from.hash();

  if (rule != expected.rule) {
    from.fail("the update rule in the file is " + rule + ", expected " + expected.rule);
  }
  expect_tensors(from, layout, names, lengths);
  return {checkpoint_version, rank, lag, step, skipped, std::move(boundaries), beta1};
}

}  // namespace scape::detail
