// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The format in which an optimizer's state is saved, one file per rank. migrations/ reads the
//! files of earlier releases.
//!
//! A file is little-endian, and all numbers except the version have 64 bits. The header holds
//! "scapeopt" and the version (32 bits); the rank, the number of ranks P, the lag, the steps, the
//! skipped steps, the number of buckets B and the state_flags; the update rule's name; the number
//! of tensors, and the name and length of each; the B P + 1 shard boundaries (see
//! geometry/buckets.hpp); beta1; and a hash of all preceding bytes. The sections follow, each with
//! its name and size in bytes, and then a hash of the whole. A string is stored as its length and
//! its bytes, and hashes are XXH64. Data is used only after the layout and hash checks pass.
//!
//! The functions are templates so that only a program that saves or loads compiles them.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <ostream>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/in_flight.hpp>
#include <scape/detail/checkpoint/migrations/formats6to21.hpp>
#include <scape/detail/checkpoint/state_flags.hpp>
#include <scape/detail/geometry/node_parts.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>

namespace scape::detail {

//! The optimizer settings and step counts that are saved with a state.
struct checkpoint_header {
  std::string rule;  //!< the name of the update rule
  std::int64_t lag = 0;
  std::int64_t step = 0;
  std::int64_t skipped = 0;
  double beta1 = 0;  //!< the residual stores gradients multiplied by 1 - beta1
  //! Whether rest_section holds full master weights instead of their difference from the model's
  //! weights. See migrations/whole_weights.hpp.
  bool whole_master_weights = false;
  bool warms_up = false;  //!< See state_flags.
};

//! Section names. rest_section holds the weights' quantization error: the owner's exact weights
//! minus the model's. It is saved as master_section while it holds full master weights instead.
inline constexpr std::string_view rest_section = "rest of weights";
inline constexpr std::string_view master_section = "master weights";

inline constexpr std::string_view residual_section = "residual", mean_section = "mean residual";
inline constexpr std::string_view masks_section = "masks", second_moment_section = "second moment";
inline constexpr std::string_view damping_section = "damping", rates_section = "learning rates";
inline constexpr std::string_view history_section = "rate history";

//! How a section of the optimizer state is distributed over the ranks.
enum class spread : std::uint8_t {
  summed,   //!< each rank has its own full-length array; only the mean over the ranks matters
  sharded,  //!< every rank has its shard's elements
  masks,    //!< every rank has the same global masks, one after the other
  bases     //!< every rank has the same bases of damping or rates, and its own sketches
};

//! A backend's runtime::copy.
using copy_function = void (*)(caller, void* to, void const* from, std::size_t bytes);

//! The number of elements that are staged in host memory at a time when a file is read or written.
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

//! One named array of an optimizer's state, such as the first moment.
struct checkpoint_section {
  std::string_view name;
  spread kind;
  std::size_t element;  //!< bytes per element
  std::span<std::byte> bytes;
  //! If false, a file may lack the section, which is then loaded as zeros.
  bool required = true;
  //! Copies to or from `bytes`, which may be device memory.
  copy_function copy = runtime<host_context>::copy;

  template <class T>
  checkpoint_section(std::string_view title, spread how, std::span<T> values)
      : name(title), kind(how), element(sizeof(T)), bytes(std::as_writable_bytes(values)) {}
};

inline constexpr magic_bytes checkpoint_magic = {'s', 'c', 'a', 'p', 'e', 'o', 'p', 't'};
inline constexpr std::uint32_t checkpoint_version = 22;

//! The header of one file. The loader validates it.
struct stored_header {
  state_flags flags = {};
  std::int64_t rank = 0;
  std::int64_t lag = 0;
  std::int64_t step = 0;
  std::int64_t skipped = 0;
  std::vector<std::int64_t> boundaries = {};  //!< the shard boundaries of the job that saved
  double beta1 = 0;
  std::int64_t ranks = 0;
  std::string rule = {};
  std::vector<std::string> names = {};
  std::vector<std::int64_t> lengths = {};
  //! Above 0, it identifies a migration that supplies whole sections. It is not stored, and is
  //! equal for all files of a checkpoint.
  int migration = 0;
};

//! One rank's state, organized like a checkpoint file. The sections point into the optimizer's
//! memory.
struct state_view {
  model_part part;
  stored_header header;
  std::vector<checkpoint_section> sections;

  //! The number of ranks in the whole job.
  [[nodiscard]] int ranks() const noexcept { return static_cast<int>(header.ranks) * part.count; }
};

//! Writes the header after magic and version.
template <class Writer>
void write_header(Writer& to, stored_header const& header) {
  to.write(std::array{header.rank, header.ranks, header.lag, header.step, header.skipped});
  to.value(std::int64_t{(std::ssize(header.boundaries) - 1) / header.ranks});
  to.value(header.flags.bits());
  to.text(header.rule);
  to.value(std::int64_t{std::ssize(header.names)});
  for (std::size_t t = 0; t < header.names.size(); ++t) {
    to.text(header.names[t]);
    to.value(header.lengths[t]);
  }
  to.write(header.boundaries);
  to.value(header.beta1);
  to.hash();
}

//! Writes one rank's state to `out`.
template <class = void>
void save_checkpoint(caller who, std::ostream& out, stored_header const& header,
                     std::span<checkpoint_section const> sections) {
  hashing_writer to(who, out);
  to.write(checkpoint_magic);
  to.value(checkpoint_version);
  write_header(to, header);
  auto const says_something = [](checkpoint_section const& section) {
    return (section.name != rates_section && section.name != history_section) ||
           std::ranges::any_of(section.bytes, [](std::byte b) { return b != std::byte{}; });
  };
  to.value(std::int64_t{std::ranges::count_if(sections, says_something)});
  for (auto const& section : sections) {
    if (!says_something(section)) continue;
    to.text(section.name);
    to.value(std::uint64_t{section.bytes.size()});
    for_each_piece(who, section.copy, std::as_bytes(section.bytes),
                   [&](auto const& piece) { to.write(piece); });
  }
  to.hash();
}

template <class Reader>
std::pair<std::int64_t, state_flags> read_buckets_and_flags(Reader& from) {
  auto const buckets = from.number();
  return {buckets, state_flags::read(from)};
}

//! Reads the header that follows the magic and the version. If `ranks` is given, the file must have
//! that many ranks. `tensors` is the expected tensor count, and serves only to bound how much a
//! corrupt file can make this function read.
template <class Reader>
stored_header read_header(Reader& from, std::uint32_t version, std::optional<int> ranks = {},
                          std::optional<std::int64_t> tensors = {}) {
  if (version < migrations::first_named_format || version > checkpoint_version) {
    from.fail("the format version in the file is " + std::to_string(version) + ", expected " +
              std::to_string(migrations::first_named_format) + " to " +
              std::to_string(checkpoint_version) +
              (version > checkpoint_version ? "; a later release may have written it" : ""));
  }
  auto const [rank, size, lag, step, skipped] = from.value(std::array<std::int64_t, 5>{});
  if (ranks) from.expect_same("the number of ranks", size, std::int64_t{*ranks});
  auto const [buckets, flags] = version == checkpoint_version
                                    ? read_buckets_and_flags(from)
                                    : migrations::read_buckets_and_flags(from, version);
  if (size < 1 || size > max_shards || buckets < 1 || buckets > max_buckets)
    from.fail("the file's number of ranks or of buckets is out of range");
  stored_header header{flags, rank, lag, step, skipped, {}, 0, size, from.text()};
  auto const count = from.number();
  if (count < 0 || (tensors && count > *tensors + 10'000)) {
    from.fail("the file has " + std::to_string(count) + " tensors, expected " +
              std::to_string(tensors.value_or(0)));
  }
  for (auto left = count; left > 0; --left) {
    header.names.push_back(from.text());
    header.lengths.push_back(from.number());
  }
  for (std::int64_t i = 0; i <= buckets * size; ++i) header.boundaries.push_back(from.number());
  header.beta1 = from.value(double{});
  from.hash();
  return header;
}

template <class Reader>
void expect_rule(Reader const& from, stored_header const& file, std::string_view rule) {
  if (file.rule != rule)
    from.fail("the update rule in the file is " + file.rule + ", expected " + std::string(rule));
}

//! Throws unless the file has the update rule `rule` and the model's tensor names in order, with
//! lengths[i] elements of tensor i.
template <class Reader>
void expect_model(Reader const& from, stored_header const& file, std::string_view rule,
                  layout const& model, std::span<std::int64_t const> lengths) {
  expect_rule(from, file, rule);
  auto const spans = model.spans();
  auto const text = [](std::string const& name, std::int64_t length) {
    return "'" + name + "' of " + std::to_string(length) + " elements";
  };
  auto const refuse = [&](std::size_t i, std::string const& there, std::string const& here) {
    from.fail("tensor " + std::to_string(i) + " in the file is " + there + ", expected " + here +
              "; a state belongs to tensors of the same names, lengths and order");
  };
  for (std::size_t i = 0; i < std::max(file.names.size(), spans.size()); ++i) {
    auto const there = i < file.names.size() ? text(file.names[i], file.lengths[i]) : "missing";
    auto const here = i < spans.size() ? text(spans[i].name, lengths[i]) : "none";
    if (there != here) refuse(i, there, here);
  }
}

}  // namespace scape::detail
