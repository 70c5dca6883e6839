// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! checkpoint_directory for an optimizer class of your own, as in release 0.2a. The class needs
//!
//!     layout const& parameters();  int rank();  std::int64_t steps();
//!     void save(host_context const&, std::ostream&);
//!     void load(host_context const&, std::istream&);                   // this rank's state
//!     void load(host_context const&, std::span<std::istream* const>);  // that of other ranks
//!
//! There is no communicator, so no rank waits for another, and the ranks can agree neither on a run
//! nor on passing over a corrupt set. The files therefore have the names and the weights section of
//! format 2, followed by what the class writes. A folder with files of a run is refused.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <filesystem>
#include <fstream>
#include <istream>
#include <optional>
#include <ostream>
#include <span>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/detail/base/fnv1a.hpp>

namespace scape::detail {

//! One rank's view of a folder of sets without a run. Every failure is a checkpoint_error.
class runless_folder {
 public:
  runless_folder(caller who, std::filesystem::path folder)
      : who_(who), folder_(std::move(folder)), there_(list_checkpoints(who, folder_, {})) {
    if (there_.sets.empty() || is_format2(there_.sets.rbegin()->first)) return;
    fail("holds checkpoints of one of scape's optimizers; pass that, or use another folder");
  }

  //! Writes this rank's file of `now`, and deletes its files of all but `keep` older sets.
  template <class Write>
  void save(checkpoint_set const& now, int keep, Write const& write) const {
    auto older = there_.complete();
    if (!older.empty() && older.back().step > now.step) {
      fail("holds a later set, of step " + std::to_string(older.back().step) +
           "; load it, or use another folder");
    }
    try {
      std::filesystem::create_directories(folder_);
      if (older.empty() && who_.size > 1) create_if_missing(folder_ / first_save_marker);
      write_durably(path(now, who_.rank), write);
    } catch (std::system_error const& e) {
      fail_checkpoint(
          who_, "cannot write '" + path(now, who_.rank).string() + "': " + e.code().message());
    }
    if (auto const after = list_checkpoints(who_, folder_, {}); !after.complete().empty()) {
      std::error_code ignored;  // the next save tries again
      std::filesystem::remove(folder_ / first_save_marker, ignored);
    }
    std::erase_if(older, [&](checkpoint_set const& set) { return set >= now; });
    if (std::ssize(older) < keep) return;
    auto const oldest = older[older.size() - static_cast<std::size_t>(keep)];
    discard([&](checkpoint_set const& set) { return set < oldest; });
  }

  //! The newest complete set. Nothing if the folder is empty, or its first save was interrupted.
  [[nodiscard]] std::optional<checkpoint_set> newest() const {
    if (auto const all = there_.complete(); !all.empty()) return all.back();
    // Other ranks may have begun or removed a first save during the listing, so look again.
    std::error_code ignored;
    if (std::filesystem::exists(folder_ / first_save_marker, ignored)) return std::nullopt;
    auto const why = there_.why_not_empty();
    if (why.empty()) return std::nullopt;
    fail("has no complete set: " + why +
         "; restore the files, or empty the folder to start from step 0");
  }

  //! Deletes this rank's files of the sets that `which` selects, and as rank 0 those of ranks that
  //! no longer exist.
  template <class Which>
  void discard(Which const& which) const {
    for (auto const& [set, ranks] : there_.sets) {
      if (which(set)) remove_own_files(who_, folder_, set, ranks);
    }
  }

  [[nodiscard]] std::ifstream open(checkpoint_set const& set, int rank) const {
    auto const name = path(set, rank).string();
    std::ifstream in(name, std::ios::binary);
    if (in) return in;
    auto const why = std::generic_category().message(errno);
    fail_checkpoint(who_, "cannot read '" + name + "': " + why);
  }

 private:
  [[nodiscard]] std::filesystem::path path(checkpoint_set const& set, int rank) const {
    return folder_ / checkpoint_file_name(set, rank);
  }
  [[noreturn]] void fail(std::string const& what) const {
    fail_checkpoint(who_, "'" + folder_.string() + "' " + what);
  }

  caller who_;
  std::filesystem::path folder_;
  checkpoint_listing there_;
};

//! Reads the shard that begins at `begin`, and returns where it ends.
inline std::int64_t read_format2_weights(format2::reader from, std::int64_t begin,
                                         std::span<float> weights) {
  auto const range = read_weights_header(from, {}, 0, std::ssize(weights));
  from.expect_same("the first weight", range.begin, begin);
  read_weight_values(from, {range}, {{0, std::ssize(weights)}}, weights);
  return range.end;
}

//! Its inverse.
inline void write_format2_weights(std::ostream& out, layout const& l, int shard,
                                  std::span<float const> weights) {
  fnv1a hash;
  auto const write = [&](auto const& values) {
    auto const bytes = std::as_bytes(std::span(values));
    hash.add(bytes);
    out.write(reinterpret_cast<char const*>(bytes.data()), std::ssize(bytes));
  };
  auto const begin = l.begin(shard), count = l.shard_size(shard);
  write(weights_magic);
  write(std::array{l.size(), begin, count});
  write(weights.subspan(static_cast<std::size_t>(begin), static_cast<std::size_t>(count)));
  write(std::array{hash.value()});
}

template <class Optimizer>
class custom_optimizer_checkpoints {
 public:
  static void save(std::filesystem::path const& path, int keep, host_context const& ctx,
                   Optimizer& optimizer, std::span<float const> weights) {
    auto const who = checked_caller("checkpoint_directory::save", optimizer, weights);
    checkpoint_set now;
    now.step = optimizer.steps();
    now.ranks = who.size;
    runless_folder(who, path).save(now, keep, [&](std::ostream& out) {
      write_format2_weights(out, optimizer.parameters(), who.rank, weights);
      optimizer.save(ctx, out);
    });
  }

  //! The weights and the folder change only after the optimizer has loaded its state.
  static std::optional<checkpoint_set> load(std::filesystem::path const& path,
                                            host_context const& ctx, Optimizer& optimizer,
                                            std::span<float> weights) {
    auto const who = checked_caller("checkpoint_directory::load", optimizer, weights);
    runless_folder const folder(who, path);
    auto const newest = folder.newest();
    if (newest) read(who, folder, *newest, ctx, optimizer, weights);
    // This training must not complete a set that an earlier one began.
    folder.discard([&](checkpoint_set const& set) { return !newest || set > *newest; });
    return newest;
  }

 private:
  static caller checked_caller(char const* operation, Optimizer& optimizer,
                               std::span<float const> weights) {
    auto const& l = optimizer.parameters();
    caller const who{operation, optimizer.rank(), l.shards()};
    expect_equal(who, "the length of weights", std::ssize(weights), l.size());
    return who;
  }

  static void read(caller who, runless_folder const& folder, checkpoint_set const& set,
                   host_context const& ctx, Optimizer& optimizer, std::span<float> weights) {
    bool const same_ranks = set.ranks == who.size;
    std::vector<float> staged(weights.size());
    std::deque<std::ifstream> files;
    std::vector<std::istream*> states;
    std::int64_t end = 0;
    for (int p = 0; p < set.ranks; ++p) {
      auto in = folder.open(set, p);
      end = read_format2_weights({who, in}, end, std::span(staged));
      if (!same_ranks || p == who.rank) states.push_back(&files.emplace_back(std::move(in)));
    }
    if (end != std::ssize(weights)) fail_checkpoint(who, "weights are missing");
    if (same_ranks) {
      optimizer.load(ctx, files.front());
    } else {
      optimizer.load(ctx, std::span<std::istream* const>(states));
    }
    std::ranges::copy(staged, weights.begin());
  }
};

}  // namespace scape::detail
