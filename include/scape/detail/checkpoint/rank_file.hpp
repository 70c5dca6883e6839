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
  for (std::int64_t first = 0; auto const& run : runs) {
    auto const from = std::max(first, begin), end = std::min(first + run.size(), begin + count);
    if (from < end) for_each_run(weights + (run.begin + from - first), end - from, write);
    first += run.size();
  }
  to.hash();
}

//! Reads `count` weights and their checksum, and returns where they end.
template <class Reader, class Weight>
std::int64_t read_weight_values(Reader& from, std::int64_t begin, std::int64_t count,
                                std::span<Weight> weights) {
  if (count < 0 || count > std::ssize(weights) - begin) from.fail("the number of weights is wrong");
  std::vector<float> piece;
  for (std::int64_t done = 0; done < count; done += std::ssize(piece)) {
    piece.resize(std::min(static_cast<std::size_t>(count - done), piece_length<float>));
    from.read(std::as_writable_bytes(std::span(piece)));
    std::ranges::transform(piece, weights.begin() + begin + done,
                           [](float x) { return static_cast<Weight>(x); });
  }
  from.hash();
  return begin + count;
}

//! Reads the shard of rank p, which begins at `begin`, and returns where it ends.
template <class Weight>
std::int64_t read_weights(hashing_reader from, checkpoint_set const& set, int p, std::int64_t begin,
                          std::span<Weight> weights) {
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

//! The same for format 2, whose header has only the magic, n, the shard's offset and its length.
template <class Weight>
std::int64_t read_format2_weights(format2::reader from, std::int64_t begin,
                                  std::span<Weight> weights) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  auto const [n, offset, count] = from.value(std::array<std::int64_t, 3>{});
  from.expect_same("n", n, std::int64_t{std::ssize(weights)});
  from.expect_same("the first weight", offset, begin);
  return read_weight_values(from, begin, count, weights);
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

  //! Returns the weights of this rank's part, and gives `state` what the rank needs.
  template <class Weight>
  [[nodiscard]] std::vector<Weight> read() const {
    model_part first;
    with_file(who.rank % set.ranks, [&](std::istream&, model_part part) { first = part; });
    auto const& to = state.target();
    std::vector<Weight> weights;
    for (int i = 0; i < first.count; ++i) {
      model_part const part{(first.index + i) % first.count, first.count};
      if (i > 0 && overlap_of(state.old_runs(part), to.runs) == 0) continue;
      auto old = read_part_of_set<Weight>(part);
      if (part.count == 1 && to.part.count == 1) {
        weights = std::move(old);
        continue;
      }
      weights.resize(static_cast<std::size_t>(to.size()));
      for_each_overlap(state.old_runs(part), to.runs, [&](auto from, auto into, auto n) {
        std::copy_n(old.begin() + from, n, weights.begin() + into);
      });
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

  template <class Weight>
  [[nodiscard]] std::vector<Weight> read_part_of_set(model_part part) const {
    auto const n = node_parts{state.model().size(), part.count}[part.index].size();
    std::vector<Weight> weights(static_cast<std::size_t>(n));
    std::span const all(weights);
    std::int64_t begin = 0;
    for (int node = 0; node < set.ranks / part.count; ++node) {
      int const p = part.file_of(node);
      with_file(p, [&](std::istream& in, model_part found) {
        if (found != part) fail_checkpoint(who, "the file is of another rank within the node");
        begin = is_format2(set) ? read_format2_weights({who, in}, begin, all)
                                : read_weights({who, in}, set, p, begin, all);
        if (!state.add(in, p, set.ranks, part)) return;
        if (in.peek() != std::ifstream::traits_type::eof())
          fail_checkpoint(who, "the file goes on after its end");
        auto const step = is_format2(set) ? state.steps() : state.calls();
        if (step != set.step) fail_checkpoint(who, "its parts do not fit");
      });
    }
    if (begin != n) fail_checkpoint(who, "weights are missing");
    return weights;
  }
};

}  // namespace scape::detail
