// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads a complete checkpoint from a folder: it passes the optimizer states to a checkpoint_loader
//! and stages the weights.

#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <stdexcept>
#include <string>
#include <system_error>
#include <utility>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/migrations/runless_weights.hpp>
#include <scape/detail/checkpoint/part_header.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>
#include <scape/detail/checkpoint/shared_reading.hpp>
#include <scape/detail/checkpoint/staged_weights.hpp>
#include <scape/detail/checkpoint/stream_source.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Opens the file of rank `number`, reads its part header if it has one, and calls f(stream, node
//! part). Adds the file's name to checkpoint errors.
template <class F>
void with_rank_file(caller who, std::filesystem::path const& folder, checkpoint_set const& set,
                    int number, F const& f) {
  auto const name = (folder / checkpoint_file_name(set, number)).string();
  errno = 0;
  std::ifstream in(name, std::ios::binary);
  auto const unreadable = [&](std::string const& why) {
    return std::runtime_error(("cannot read '" + name + "': ").append(why));
  };
  if (!in) throw unreadable(std::generic_category().message(errno));
  try {
    hashing_reader from(who, in);
    bool const in_hierarchy = from.value(magic_bytes{}) == part_magic;
    if (!in_hierarchy) in.seekg(0);
    f(in, in_hierarchy ? read_part(from, set.ranks) : model_part{});
  } catch (checkpoint_error const& e) {
    if (in.bad()) throw unreadable(e.what());  // an I/O error does not prove the file corrupt
    fail_checkpoint(who, "'" + name + "': " + e.what());
  }
  if (in.bad()) throw unreadable("an I/O error occurred before the end of the file");
}

inline void skip_weights(std::istream& in, index_range range) {
  constexpr std::streamoff weight = sizeof(float), checksum = sizeof(std::uint64_t);
  in.seekg(range.size() * weight + checksum, std::ios::cur);
}

//! Reads the files of one checkpoint. Throws checkpoint_error if a file is corrupt or its header
//! does not match its filename, and std::runtime_error if it cannot be read.
struct set_reader {
  caller who;
  std::filesystem::path const& folder;
  checkpoint_set const& set;
  checkpoint_loader& state;
  //! The set is intact only if the values of balance() add up to 0 over all ranks.
  shared_reading reading{state};

  //! Returns this rank's slice of the weights, and loads its optimizer state into `state`.
  [[nodiscard]] staged_weights read() {
    auto const first = describe(who.rank % set.ranks);
    auto const& to = state.target();
    staged_weights weights(to, state.who().rank);
    for (int i = 0; i < first.count; ++i) {
      model_part const part{i, first.count};
      if (part == first || overlap_of(state.old_runs(part), to.runs) > 0)
        read_part_of_set(part, weights);
    }
    state.finish();
    return weights;
  }
  [[nodiscard]] std::uint64_t balance() const noexcept { return reading.balance(); }

 private:
  //! Reads the weights' header, then calls f(reader, the weights' range within the node part).
  template <class F>
  void with_weights(std::istream& in, int number, model_part part, F const& f) const {
    auto const n = node_parts{state.model().size(), part.count}[part.index].size();
    if (migrations::is_runless(set)) {
      migrations::fnv_reader from(who, in);
      return f(from, migrations::read_runless_weights_header(from, n));
    }
    hashing_reader from(who, in);
    f(from, read_weights_header(from, set, number, n));
  }

  //! Passes the optimizer header of file `number` to the loader, and returns the file's node part.
  //! The header follows the weights but is needed first, because its buckets determine where they
  //! belong.
  [[nodiscard]] model_part describe(int number) const {
    model_part result;
    with_rank_file(who, folder, set, number, [&](std::istream& in, model_part part) {
      with_weights(in, number, part,
                   [&](auto const&, index_range range) { skip_weights(in, range); });
      stream_source(state, in, number, set.ranks, result = part).describe();
    });
    return result;
  }

  void read_part_of_set(model_part part, staged_weights& weights) {
    auto const runs = state.old_runs(part);
    std::int64_t begin = 0;
    for (int node = 0; node < set.ranks / part.count; ++node) {
      int const p = part.file_of(node);
      with_rank_file(who, folder, set, p, [&](std::istream& in, model_part found) {
        if (found != part)
          fail_checkpoint(who, "the file was saved by another rank within the node");
        with_weights(in, p, part, [&](auto& from, index_range range) {
          from.expect_same("the offset of the first weight", range.begin,
                           std::exchange(begin, range.end));
          auto const stored = runs_within(runs, range);
          if (stored.empty() || overlap_of(stored, weights.runs()) > 0) {
            read_weight_values(from, stored, weights.runs(), weights.values());
          } else {
            skip_weights(in, range);  // the ranks that need these weights verify them
          }
        });
        stream_source file(state, in, p, set.ranks, part);
        file.describe();
        if (reading.read(file, p) && in.peek() != std::ifstream::traits_type::eof())
          fail_checkpoint(who, "the file has extra data after its final checksum");
        auto const step = migrations::is_runless(set) ? state.header().step : state.calls();
        if (step != set.step) {
          fail_checkpoint(who,
                          "the optimizer state in the file is not from the step in the filename");
        }
      });
    }
    if (begin != length_of(runs)) fail_checkpoint(who, "weights are missing");
  }
};

}  // namespace scape::detail
