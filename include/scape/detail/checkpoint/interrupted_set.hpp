// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The files that the surviving ranks write after a failure, in a subfolder of the checkpoint
//! folder.
//!
//! The survivors cannot communicate, so each names its file after its own step and its job's id.
//! They do not know which ranks were lost either, so each file holds all weights of its node part,
//! not just one shard. Loading takes the weights from the file with the latest step.

#include <algorithm>
#include <cstdint>
#include <filesystem>
#include <istream>
#include <map>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/set_reader.hpp>

namespace scape::detail {

[[nodiscard]] inline std::filesystem::path interrupted_folder(std::filesystem::path const& folder) {
  return folder / "interrupted";
}

struct interrupted_set {
  //! Identifies the set by the highest run number and step among its files.
  checkpoint_set set;
  //! For each surviving rank, the run and step in its file's name.
  std::map<int, checkpoint_set> files;

  //! Whether training should resume from this set rather than from the complete checkpoint `whole`.
  [[nodiscard]] bool follows(checkpoint_set const& whole) const noexcept {
    return set.run >= whole.run && set.step > whole.step;
  }
};

//! Groups files that were saved after failures into sets, oldest first.
[[nodiscard]] inline std::vector<interrupted_set> group_interrupted(checkpoint_files const& found) {
  std::map<std::pair<std::uint32_t, int>, interrupted_set> by_job;
  for (auto const& [named, ranks] : found) {
    auto& [set, files] = by_job[{named.id, named.ranks}];
    set = {std::max(set.run, named.run), std::max(set.step, named.step), named.id, named.ranks};
    for (auto const rank : ranks) files[rank] = named;
  }
  std::vector<interrupted_set> all;
  all.reserve(by_job.size());
  for (auto& entry : by_job) all.push_back(std::move(entry.second));
  std::ranges::sort(all, {}, &interrupted_set::set);
  return all;
}

//! Lists the sets that were saved after failures, oldest first. Throws checkpoint_error if their
//! subfolder exists but cannot be read.
[[nodiscard]] inline std::vector<interrupted_set> list_interrupted(
    caller who, std::filesystem::path const& folder) {
  return group_interrupted(list_checkpoints(who, interrupted_folder(folder), {}).sets);
}

//! Deletes each interrupted set for which outdated(set) is true. Errors are ignored, because the
//! next call tries again.
template <class Outdated>
void remove_interrupted(caller who, std::filesystem::path const& folder, Outdated const& outdated) {
  try {
    for (auto const& each : list_interrupted(who, folder)) {
      if (!outdated(each)) continue;
      std::error_code ignored;
      for (auto const& [rank, named] : each.files) {
        std::filesystem::remove(interrupted_folder(folder) / checkpoint_file_name(named, rank),
                                ignored);
      }
    }
  } catch (checkpoint_error const&) {  // NOLINT(bugprone-empty-catch): a load reports it
  }
}

//! Reads an interrupted set, as set_reader reads a complete one.
class interrupted_reader {
 public:
  //! `found` and `state` must outlive the reader.
  interrupted_reader(caller who, std::filesystem::path const& folder, interrupted_set const& found,
                     checkpoint_loader& state)
      : who_(who), folder_(interrupted_folder(folder)), found_(&found), state_(&state) {}

  [[nodiscard]] staged_weights read() {
    if (found_->files.empty())
      fail_checkpoint(who_, "a rank does not see rank 0's files in '" + folder_.string() + "'");
    std::vector<int> lost;
    for (int rank = 0; rank < found_->set.ranks; ++rank) {
      if (!found_->files.contains(rank)) lost.push_back(rank);
    }
    state_->set_interrupted();
    state_->set_lost(std::move(lost));
    // For each node part, the file with the latest step.
    std::map<int, std::pair<int, checkpoint_set>> furthest;
    int parts = 1;
    for (auto const& entry : found_->files) {
      with_file(entry, [&](std::istream& in, model_part part) {
        read_weights(in, entry, part, nullptr);
        read_state(in, entry, part);
        auto& best = furthest.try_emplace(part.index, entry).first->second;
        if (entry.second.step > best.second.step) best = entry;
        parts = part.count;
      });
    }
    if (std::ssize(furthest) != parts) {
      fail_checkpoint(
          who_, "one part of the model is missing from all files in '" + folder_.string() + "'");
    }
    staged_weights weights(state_->target(), state_->who().rank);
    for (auto const& of_part : furthest) {
      with_file(of_part.second, [&](std::istream& in, model_part part) {
        read_weights(in, of_part.second, part, &weights);
      });
    }
    state_->finish();
    return weights;
  }
  //! Returns this rank's term of the cross-rank checksum of shared_reading.hpp. It also covers the
  //! file names, so the ranks' terms add up to 0 only if all ranks have seen the same files.
  [[nodiscard]] std::uint64_t balance() const {
    xxh64 hash;
    for (auto const& [rank, named] : found_->files) {
      auto const name = checkpoint_file_name(named, rank);
      hash.add(std::as_bytes(std::span(name)));
    }
    auto const share = static_cast<std::uint64_t>(who_.rank == 0 ? 1 - who_.size : 1);
    return reading_.balance() + share * hash.value();
  }

 private:
  using file = std::pair<int, checkpoint_set>;

  template <class F>
  void with_file(file const& which, F const& f) const {
    with_rank_file(who_, folder_, which.second, which.first, f);
  }
  //! Advances `in` past the file's weights. If `into` is not null, it receives the weights of its
  //! slice.
  void read_weights(std::istream& in, file const& which, model_part part,
                    staged_weights* into) const {
    auto const n = node_parts{state_->model().size(), part.count}[part.index].size();
    std::int64_t begin = 0;
    for (int shard = 0; shard < found_->set.ranks / part.count; ++shard) {
      hashing_reader from(who_, in);
      auto const range = read_weights_header(from, which.second, which.first, n);
      from.expect_same("the offset of the first weight", range.begin,
                       std::exchange(begin, range.end));
      auto const stored = into != nullptr ? runs_within(state_->old_runs(part), range) : run_list{};
      if (into != nullptr && overlap_of(stored, into->runs()) > 0) {
        read_weight_values(from, stored, into->runs(), into->values());
      } else {
        skip_weights(in, range);
      }
    }
    if (begin != n) fail_checkpoint(who_, "weights are missing");
  }
  void read_state(std::istream& in, file const& which, model_part part) {
    stream_source source(*state_, in, which.first, found_->set.ranks, part);
    source.describe();
    if (!source.is_interrupted() || source.calls() != which.second.step)
      fail_checkpoint(who_, "the optimizer state in the file is not from the step in the filename");
    if (reading_.read(source, which.first) && in.peek() != std::istream::traits_type::eof())
      fail_checkpoint(who_, "the file has extra data after its final checksum");
  }

  caller who_;
  std::filesystem::path folder_;
  interrupted_set const* found_;
  checkpoint_loader* state_;
  shared_reading reading_{*state_};
};

}  // namespace scape::detail
