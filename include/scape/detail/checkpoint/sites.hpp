// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds a job's sites, and brings checkpoint files to all of them. A site consists of the ranks
//! that see the same folder.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <system_error>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/durable_file.hpp>
#include <scape/detail/checkpoint/file_copies.hpp>
#include <scape/detail/checkpoint/interrupted_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/site_network.hpp>

namespace scape::detail {

//! Collective. Returns each rank's site, which is named after its lowest rank. `id` must be random,
//! and equal on all ranks.
[[nodiscard]] inline std::vector<int> find_sites(site_network const& net,
                                                 std::filesystem::path const& folder,
                                                 std::uint32_t id) {
  auto const who = net.who;
  if (who.size == 1) return {0};
  // A marker is named like a half-written file, so a later run deletes it if this process dies.
  auto const marker = [&](int rank) {
    return folder / checkpoint_file_name({1, 0, id, who.size}, rank);
  };
  std::optional<durable_file> own;
  net.on_all([&] {
    try {
      std::filesystem::create_directories(folder);
      own.emplace(marker(who.rank));
    } catch (std::system_error const& e) {
      fail_checkpoint(who, "cannot write to '" + folder.string() + "': " + e.code().message());
    }
  });
  auto const lowest = net.ask_all([&] {
    int rank = 0;
    while (rank < who.rank && !std::filesystem::exists(marker(rank) += ".tmp")) ++rank;
    return rank;
  });
  std::vector<int> sites;
  for (auto const site : lowest) {
    if (lowest[at(site)] != site) {
      fail_checkpoint(who, "rank " + std::to_string(sites.size()) + " sees the folder of rank " +
                               std::to_string(site) + ", but not all files in it");
    }
    sites.push_back(static_cast<int>(site));
  }
  return sites;
}

//! A file in one site's folder.
struct site_file {
  enum subfolder : std::uint8_t { regular, interrupted };

  checkpoint_set set;
  std::int64_t bytes = 0;
  int rank = 0;   //!< This is the rank in the file's name.
  int site = -1;  //!< It is negative in the padding of a message.
  subfolder kind = regular;
};

//! The folders of all sites, during one save or load.
class site_folders {
 public:
  //! The constructor is collective, and takes the arguments of find_sites().
  site_folders(site_network net, std::filesystem::path folder, std::uint32_t id)
      : net_(std::move(net)), folder_(std::move(folder)), site_of_(find_sites(net_, folder_, id)) {}

  [[nodiscard]] caller who() const noexcept { return net_.who; }
  [[nodiscard]] std::filesystem::path const& folder() const noexcept { return folder_; }
  [[nodiscard]] int site_of(std::size_t rank) const noexcept { return site_of_[rank]; }
  [[nodiscard]] int site() const noexcept { return site_of(at(net_.who.rank)); }
  //! Returns this rank's number within its site, and the site's size. The ranks of a site divide
  //! the folder's upkeep by these numbers, as the ranks of a job do with a shared folder.
  [[nodiscard]] caller in_site() const {
    auto const first = site_of_.begin();
    return {net_.who.operation, static_cast<int>(std::count(first, first + net_.who.rank, site())),
            static_cast<int>(std::ranges::count(site_of_, site()))};
  }

  //! Collective. Completes the set `now` at every site, after each rank has written its own file.
  //! A rank that could not passes its `failure`, and throws it; the others throw checkpoint_error.
  void complete(checkpoint_set const& now, std::exception_ptr const& failure) const {
    std::vector<site_file> files;
    try {
      auto const sizes = net_.ask_all([&] {
        if (failure) std::rethrow_exception(failure);
        return own_file(now, net_.who.rank, site_file::regular).bytes;
      });
      for (int rank = 0; rank < now.ranks; ++rank)
        files.push_back({now, sizes[at(rank)], rank, site_of_[at(rank)]});
    } catch (checkpoint_error const&) {
      if (failure) std::rethrow_exception(failure);
      throw;
    }
    static_cast<void>(spread(files));
  }

  //! Collective. Returns the files that list() has returned on all ranks.
  template <class List>
  [[nodiscard]] std::vector<site_file> gather_files(List const& list) const {
    auto all = gather_padded(list);
    std::erase_if(all, [](site_file const& file) { return file.site < 0; });
    return all;
  }
  //! Collective. Returns the records of all sites. `there` is this rank's listing of its folder.
  [[nodiscard]] run_records all_records(checkpoint_listing const& there) const {
    auto const list = [&] {
      std::vector<run_record> own;
      if (net_.who.rank != site()) return own;
      for (auto const& entry : there.records) own.push_back(entry.second);
      return own;
    };
    run_records records;
    for (auto const& run : gather_padded(list)) {
      if (run.number > 0) records.emplace(run.key(), run);
    }
    return records;
  }
  //! Collective. Returns the files of all sites. `there` has this rank's listing of its folder.
  //! The files that this site has saved after failures count only `with_interrupted`.
  [[nodiscard]] std::vector<site_file> inventory(checkpoint_files const& there,
                                                 bool with_interrupted) const {
    auto const local = in_site();
    return gather_files([&] {
      std::vector<site_file> own;
      auto const add = [&](checkpoint_files const& sets, site_file::subfolder kind) {
        for (auto const& [set, ranks] : sets) {
          for (auto const rank : ranks) {
            if (rank % local.size == local.rank) own.push_back(own_file(set, rank, kind));
          }
        }
      };
      add(there, site_file::regular);
      if (auto const kind = site_file::interrupted; with_interrupted)
        add(list_checkpoints(net_.who, folder_of(kind), {}).sets, kind);
      return own;
    });
  }
  //! Returns an inventory() in the form of retention.hpp, with an entry for every site.
  [[nodiscard]] files_by_site by_site(std::span<site_file const> files) const {
    files_by_site folders;
    for (auto const each : site_of_) folders.try_emplace(each);
    for (auto const& file : files) {
      if (file.kind == site_file::regular) folders[file.site][file.set].insert(file.rank);
    }
    return folders;
  }

  //! Collective. Copies each of `files` once to every site that lacks it, and returns the paths
  //! that this rank has written. All ranks must pass the same files, which must be of one set.
  [[nodiscard]] std::vector<std::filesystem::path> spread(std::span<site_file const> files) const {
    std::map<int, spreading> by_rank;
    for (auto const& file : files) {
      auto& entry = by_rank[file.rank];
      // If copies differ in length, the shortest is one that every sender can read.
      if (entry.at_site.empty() || file.bytes < entry.file.bytes) entry.file = file;
      entry.at_site.resize(site_of_.size());
      entry.at_site[at(file.site)] = true;
    }
    std::vector<std::filesystem::path> written;
    // After the first level, some rank of every node sees each file. The second level has work only
    // if the ranks of a node belong to different sites.
    for (auto const where : {level::between_nodes, level::within_node})
      copy_on(where, by_rank, written);
    return written;
  }

 private:
  struct spreading {
    site_file file;
    std::vector<bool> at_site;
  };
  //! The ranks of one site on one communicator, which take turns in receiving.
  struct receivers {
    std::vector<int> ranks;
    std::size_t turn = 0;
  };

  //! Collective. Returns the values that list() has returned on all ranks, and default ones.
  template <class List>
  [[nodiscard]] std::invoke_result_t<List> gather_padded(List const& list) const {
    std::invoke_result_t<List> own;
    auto const counts = net_.ask_all([&] { return std::ssize(own = list()); });
    own.resize(at(std::ranges::max(counts)));
    return own.empty() ? own : net_.gather(own);
  }

  [[nodiscard]] std::filesystem::path folder_of(site_file::subfolder kind) const {
    return kind == site_file::interrupted ? interrupted_folder(folder_) : folder_;
  }
  [[nodiscard]] std::filesystem::path path_of(site_file const& file) const {
    return folder_of(file.kind) / checkpoint_file_name(file.set, file.rank);
  }
  [[nodiscard]] site_file own_file(checkpoint_set const& set, int rank,
                                   site_file::subfolder kind) const {
    site_file file{set, 0, rank, site(), kind};
    file.bytes = static_cast<std::int64_t>(std::filesystem::file_size(path_of(file)));
    return file;
  }

  //! Returns the ranks that see a file, in the order in which they are asked to send it. The rank
  //! in the file's name comes first, because it may have the file cached.
  [[nodiscard]] std::vector<int> senders_of(spreading const& entry) const {
    std::vector<int> ranks;
    for (int rank = 0; rank < net_.who.size; ++rank) {
      if (entry.at_site[at(site_of_[at(rank)])]) ranks.push_back(rank);
    }
    auto first = std::ranges::find(ranks, entry.file.rank);
    if (first == ranks.end()) first = ranks.begin() + entry.file.rank % std::ssize(ranks);
    std::rotate(ranks.begin(), first, ranks.end());
    return ranks;
  }

  //! Makes all copies for which a sender and a receiver share a communicator of level `where`.
  void copy_on(level where, std::map<int, spreading>& files,
               std::vector<std::filesystem::path>& written) const {
    auto const width = net_.ranks_per_node, own = net_.who.rank;
    bool const within = where == level::within_node;
    auto const communicator_of = [&](int rank) { return within ? rank / width : rank % width; };
    auto const peer_of = [&](int rank) { return within ? rank % width : rank / width; };
    std::map<int, std::map<int, receivers>> sites;
    for (int rank = 0; rank < net_.who.size; ++rank)
      sites[site_of_[at(rank)]][communicator_of(rank)].ranks.push_back(rank);

    std::vector<file_copy> out, in;
    std::size_t total = 0;
    for (auto& [number, entry] : files) {
      auto const senders = senders_of(entry);
      for (auto& site : sites) {
        if (entry.at_site[at(site.first)]) continue;
        auto const from = std::ranges::find_if(
            senders, [&](int rank) { return site.second.contains(communicator_of(rank)); });
        if (from == senders.end()) continue;
        auto& [ranks, turn] = site.second[communicator_of(*from)];
        int const to = ranks[turn++ % ranks.size()];
        if (*from == own) out.push_back({path_of(entry.file), entry.file.bytes, peer_of(to)});
        if (to == own) in.push_back({path_of(entry.file), entry.file.bytes, peer_of(*from)});
        entry.at_site[at(site.first)] = true;
        total += at(entry.file.bytes + copy_hash_bytes);
      }
    }
    if (total == 0) return;
    for (auto const& copy : in) written.push_back(copy.path);
    file_copies(net_, where, std::move(out), std::move(in)).run(std::min(net_.round_bytes, total));
  }

  site_network net_;
  std::filesystem::path folder_;
  std::vector<int> site_of_;
};

}  // namespace scape::detail
