// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's file in a checkpoint folder: its shard of the weights, then the optimizer's state.

#include <array>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <ostream>
#include <span>
#include <stdexcept>
#include <string>
#include <system_error>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/format2.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

inline constexpr std::array<char, 8> weights_magic = {'s', 'c', 'a', 'p', 'e', 'w', 't', 's'};
inline constexpr std::uint32_t weights_version = 1;

//! What a file of weights belongs to.
inline std::array<std::int64_t, 7> weights_identity(checkpoint_set const& set, int rank,
                                                    std::int64_t n, std::int64_t begin) noexcept {
  return {set.run, set.id, set.step, set.ranks, rank, n, begin};
}

inline void write_weights(caller who, std::ostream& out, checkpoint_set const& set, layout const& l,
                          std::span<float const> weights) {
  auto const begin = l.begin(who.rank), count = l.shard_size(who.rank);
  hashing_writer to(who, out);
  to.write(weights_magic);
  to.value(weights_version);
  to.write(weights_identity(set, who.rank, l.size(), begin));
  to.value(count);
  to.hash();
  to.write(weights.subspan(static_cast<std::size_t>(begin), static_cast<std::size_t>(count)));
  to.hash();
}

//! Reads `count` weights and their checksum, and returns where they end.
template <class Reader>
std::int64_t read_weight_values(Reader& from, std::int64_t begin, std::int64_t count,
                                std::span<float> weights) {
  if (count < 0 || count > std::ssize(weights) - begin) from.fail("the number of weights is wrong");
  from.read(std::as_writable_bytes(
      weights.subspan(static_cast<std::size_t>(begin), static_cast<std::size_t>(count))));
  from.hash();
  return begin + count;
}

//! Reads the shard of rank p, which begins at `begin`, and returns where it ends.
inline std::int64_t read_weights(hashing_reader from, checkpoint_set const& set, int p,
                                 std::int64_t begin, std::span<float> weights) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  from.expect_same("the format version", from.value(std::uint32_t{}), weights_version);
  auto const n = std::ssize(weights);
  auto const got = from.value(std::array<std::int64_t, 7>{});
  auto const count = from.number();
  from.hash();
  from.expect_same("n", got[5], std::int64_t{n});
  if (got != weights_identity(set, p, n, begin))
    from.fail("the file is another one than its name says");
  return read_weight_values(from, begin, count, weights);
}

//! The same for c2d1980, whose header has only the magic, n, the shard's offset and its length.
inline std::int64_t read_format2_weights(format2::reader from, std::int64_t begin,
                                         std::span<float> weights) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  auto const [n, offset, count] = from.value(std::array<std::int64_t, 3>{});
  from.expect_same("n", n, std::int64_t{std::ssize(weights)});
  from.expect_same("the first weight", offset, begin);
  return read_weight_values(from, begin, count, weights);
}

//! Reads all weights, and what this rank needs of the optimizer's state. Throws checkpoint_error
//! if a file is damaged or another than its name says, std::runtime_error if it cannot be read.
inline void read_checkpoint_set(caller who, std::filesystem::path const& folder,
                                checkpoint_set const& set, std::span<float> weights,
                                checkpoint_loader& state) {
  std::int64_t begin = 0;
  for (int p = 0; p < set.ranks; ++p) {
    auto const name = (folder / checkpoint_file_name(set, p)).string();
    errno = 0;
    std::ifstream in(name, std::ios::binary);
    auto const unreadable = [&](std::string const& why) {
      return std::runtime_error(("cannot read '" + name + "': ").append(why));
    };
    if (!in) throw unreadable(std::generic_category().message(errno));
    try {
      auto const end = is_format2(set) ? read_format2_weights({who, in}, begin, weights)
                                       : read_weights({who, in}, set, p, begin, weights);
      if (state.needs(p, set.ranks, {begin, end})) {
        state.add(in, p, set.ranks);
        if (in.peek() != std::ifstream::traits_type::eof()) {
          fail_checkpoint(who, "the file goes on after its end");
        }
        auto const step = is_format2(set) ? state.steps() : state.calls();
        if (step != set.step) fail_checkpoint(who, "its parts do not fit");
      }
      begin = end;
    } catch (checkpoint_error const& e) {
      if (in.bad()) throw unreadable(e.what());  // which says nothing of the file
      fail_checkpoint(who, "'" + name + "': " + e.what());
    }
    if (in.bad()) throw unreadable("its end does not come");
  }
  if (begin != std::ssize(weights)) fail_checkpoint(who, "weights are missing");
  state.finish();
}

}  // namespace scape::detail
