// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads and writes the records of runs, which are empty files in the subfolder "runs".

#include <filesystem>
#include <string>
#include <system_error>

#include <scape/detail/checkpoint/durable_file.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/run_record.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Throws checkpoint_error if the subfolder exists but cannot be read.
[[nodiscard]] inline run_records read_run_records(caller who, std::filesystem::path const& folder) {
  auto const path = folder / "runs";
  run_records records;
  std::error_code error;
  std::filesystem::directory_iterator entry(path, error);
  if (error == std::errc::no_such_file_or_directory) return records;
  for (; !error && entry != std::filesystem::directory_iterator(); entry.increment(error)) {
    if (auto const run = parse_run_record(entry->path().filename().string()))
      records.emplace(run->key(), *run);
  }
  if (error)
    fail_checkpoint(who, "cannot read the folder '" + path.string() + "': " + error.message());
  return records;
}

//! Adds the records that the folder lacks. Several ranks may do so at once.
inline void write_run_records(caller who, std::filesystem::path const& folder,
                              run_records const& records) {
  auto const path = folder / "runs";
  auto const present = read_run_records(who, folder);
  try {
    std::filesystem::create_directories(path);
    for (auto const& [key, run] : records) {
      if (!present.contains(key)) create_if_missing(path / run_record_name(run));
    }
    sync_folder(descriptor(open_folder(path)));
  } catch (std::system_error const& e) {
    fail_checkpoint(who, "cannot write to '" + path.string() + "': " + e.code().message());
  }
}

}  // namespace scape::detail
