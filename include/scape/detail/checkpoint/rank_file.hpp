// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's file in a checkpoint folder: its shard of the weights, then the optimizer's state.

#include <algorithm>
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
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/checkpoint/format2.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/part_header.hpp>
#include <scape/detail/checkpoint/shared_reading.hpp>
#include <scape/detail/checkpoint/stream_source.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

inline constexpr magic_bytes weights_magic = {'s', 'c', 'a', 'p', 'e', 'w', 't', 's'};
inline constexpr std::uint32_t weights_version = 1;

template <class Optimizer>
concept has_parts = requires(Optimizer const& optimizer) {
  optimizer.part_optimizer();
};

//! One of scape's optimizers, or a class derived from one.
template <class Optimizer>
concept library_optimizer = has_parts<Optimizer> || requires {
  typename Optimizer::loaded_state;
};

//! The sparse_optimizer whose state a rank saves.
template <class Optimizer>
struct saved_share {
  using loaded_state = typename Optimizer::loaded_state;
  Optimizer& optimizer;
  model_part part;
};

//! What a file of weights belongs to.
inline std::array<std::int64_t, 7> weights_identity(checkpoint_set const& set, int rank,
                                                    std::int64_t n, std::int64_t begin) noexcept {
  return {set.run, set.id, set.step, set.ranks, rank, n, begin};
}

//! The model's elements in a range of an optimizer's vector, which consists of `runs`.
[[nodiscard]] inline run_list runs_within(run_list const& runs, index_range range) {
  run_list result;
  for (std::int64_t first = 0; auto const& run : runs) {
    auto const from = std::max(first, range.begin), end = std::min(first + run.size(), range.end);
    if (from < end) result.push_back({run.begin + from - first, run.begin + end - first});
    first += run.size();
  }
  return result;
}

//! Files hold floats, which represent 16-bit weights exactly. `weights`, the model's, is an
//! argument of for_each_run(); an absent tensor is written as zeros. `l` is the layout of the
//! optimizer's vector, which consists of `runs`.
template <class Weights>
void write_weights(caller who, std::ostream& out, checkpoint_set const& set, layout const& l,
                   run_list const& runs, int shard, Weights const& weights, copy_function copy) {
  auto const begin = l.begin(shard), count = l.shard_size(shard);
  hashing_writer to(who, out);
  to.write(weights_magic);
  to.value(weights_version);
  to.write(weights_identity(set, who.rank, l.size(), begin));
  to.value(count);
  to.hash();
  std::vector<float> floats;
  auto const write = [&](std::int64_t, auto const* run, std::int64_t n) {
    auto const length = static_cast<std::size_t>(n);
    if (run == nullptr) {
      for (std::size_t done = 0; done < length; done += floats.size()) {
        floats.assign(std::min(length - done, piece_length<float>), 0.0F);
        to.write(floats);
      }
      return;
    }
    for_each_piece(who, copy, std::span(run, length), [&](auto const& piece) {
      floats.resize(piece.size());
      std::ranges::transform(piece, floats.begin(), [](auto x) { return static_cast<float>(x); });
      to.write(floats);
    });
  };
  for (auto const& run : runs_within(runs, {begin, begin + count}))
    for_each_run(weights + run.begin, run.size(), write);
  to.hash();
}

template <class Reader>
index_range checked_weights_range(Reader const& from, std::int64_t n, std::int64_t begin,
                                  std::int64_t count) {
  if (begin < 0 || count < 0 || begin > n || count > n - begin)
    from.fail("the number of weights is wrong");
  return {begin, begin + count};
}

//! Reads the header of rank p's weights. Returns their range in a vector of n.
inline index_range read_weights_header(hashing_reader& from, checkpoint_set const& set, int p,
                                       std::int64_t n) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  from.expect_same("the format version", from.value(std::uint32_t{}), weights_version);
  auto const got = from.value(std::array<std::int64_t, 7>{});
  auto const count = from.number(), begin = got[6];
  from.hash();
  from.expect_same("n", got[5], n);
  if (got != weights_identity(set, p, n, begin))
    from.fail("the file is another one than its name says");
  return checked_weights_range(from, n, begin, count);
}
//! The same for format 2, whose header has only the magic, n, the shard's offset and its length.
inline index_range read_weights_header(format2::reader& from, checkpoint_set const& /*set*/,
                                       int /*p*/, std::int64_t n) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  auto const [length, begin, count] = from.value(std::array<std::int64_t, 3>{});
  from.expect_same("n", length, n);
  return checked_weights_range(from, n, begin, count);
}

//! Reads the weights of the model's `runs` and their checksum. `weights` are those of `wanted`.
template <class Reader, class Weight>
void read_weight_values(Reader& from, run_list const& runs, run_list const& wanted,
                        std::span<Weight> weights) {
  std::vector<float> piece;
  for (std::int64_t done = 0, count = length_of(runs); done < count; done += std::ssize(piece)) {
    piece.resize(std::min(static_cast<std::size_t>(count - done), piece_length<float>));
    from.read(std::as_writable_bytes(std::span(piece)));
    for_each_overlap(runs_within(runs, {done, done + std::ssize(piece)}), wanted,
                     [&](std::int64_t first, std::int64_t to, std::int64_t n) {
                       std::transform(piece.begin() + first, piece.begin() + first + n,
                                      weights.begin() + to,
                                      [](float x) { return static_cast<Weight>(x); });
                     });
  }
  from.hash();
}

//! Copies an optimizer's vector from the host into its `runs` of the model's weights.
template <class Context, class Weight, class Weights>
void place_weights(caller who, Weight const* vector, run_list const& runs, Weights const& weights) {
  for (auto const& run : runs) {
    for_each_run(weights + run.begin, run.size(),
                 [&](std::int64_t offset, Weight* to, std::int64_t n) {
                   if (to == nullptr) return;
                   runtime<Context>::copy(who, to, vector + offset,
                                          static_cast<std::size_t>(n) * sizeof(Weight));
                 });
    vector += run.size();
  }
}

//! Reads the files of one set. Throws checkpoint_error if a file is damaged or another than its
//! name says, std::runtime_error if it cannot be read.
struct set_reader {
  caller who;
  std::filesystem::path const& folder;
  checkpoint_set const& set;
  checkpoint_loader& state;
  shared_reading reading{state};  //!< the set is whole only if the ranks' balances add up to 0

  //! Returns the weights of this rank's part, and gives `state` what the rank needs.
  template <class Weight>
  [[nodiscard]] std::vector<Weight> read() {
    auto const first = describe(who.rank % set.ranks);
    auto const& to = state.target();
    std::vector<Weight> weights(static_cast<std::size_t>(to.size()));
    for (int i = 0; i < first.count; ++i) {
      model_part const part{i, first.count};
      if (part == first || overlap_of(state.old_runs(part), to.runs) > 0)
        read_part_of_set(part, std::span(weights));
    }
    state.finish();
    return weights;
  }

 private:
  //! Calls f(stream after the header of its part, that part).
  template <class F>
  void with_file(int number, F const& f) const {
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
      if (in.bad()) throw unreadable(e.what());  // which says nothing of the file
      fail_checkpoint(who, "'" + name + "': " + e.what());
    }
    if (in.bad()) throw unreadable("its end does not come");
  }

  //! Calls f(reader after the header of the weights, their range in the part's vector).
  template <class F>
  void with_weights(std::istream& in, int number, model_part part, F const& f) const {
    auto const n = node_parts{state.model().size(), part.count}[part.index].size();
    auto const read = [&](auto from) { f(from, read_weights_header(from, set, number, n)); };
    is_format2(set) ? read(format2::reader(who, in)) : read(hashing_reader(who, in));
  }

  //! Where the weights belong depends on the buckets, which the header after them has.
  [[nodiscard]] model_part describe(int number) const {
    model_part result;
    with_file(number, [&](std::istream& in, model_part part) {
      with_weights(in, number, part, [&](auto const&, index_range range) {
        constexpr std::streamoff weight = sizeof(float), checksum = sizeof(std::uint64_t);
        in.seekg(range.size() * weight + checksum, std::ios::cur);
      });
      stream_source const header(state, in, number, set.ranks, result = part);
    });
    return result;
  }

  template <class Weight>
  void read_part_of_set(model_part part, std::span<Weight> weights) {
    auto const runs = state.old_runs(part);
    std::int64_t begin = 0;
    for (int node = 0; node < set.ranks / part.count; ++node) {
      int const p = part.file_of(node);
      with_file(p, [&](std::istream& in, model_part found) {
        if (found != part) fail_checkpoint(who, "the file is of another rank within the node");
        with_weights(in, p, part, [&](auto& from, index_range range) {
          from.expect_same("the first weight", range.begin, std::exchange(begin, range.end));
          read_weight_values(from, runs_within(runs, range), state.target().runs, weights);
        });
        stream_source file(state, in, p, set.ranks, part);
        if (reading.read(file, p) && in.peek() != std::ifstream::traits_type::eof())
          fail_checkpoint(who, "the file goes on after its end");
        auto const step = is_format2(set) ? state.steps() : state.calls();
        if (step != set.step) fail_checkpoint(who, "its parts do not fit");
      });
    }
    if (begin != length_of(runs)) fail_checkpoint(who, "weights are missing");
  }
};

}  // namespace scape::detail
