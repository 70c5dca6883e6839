// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads saved optimizer states from streams into a checkpoint_loader.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/migrations/format2.hpp>
#include <scape/detail/checkpoint/part_header.hpp>

namespace scape::detail {

//! Reads the state that one rank saved. The loader and the stream must outlive this object.
template <class Loader>
class stream_source {
 public:
  //! Reads the header of file `number` out of `files`. Pass `part` if the file's part header has
  //! already been consumed.
  stream_source(Loader& loader, std::istream& in, int number, int files,
                std::optional<model_part> part = {})
      : loader_(&loader), in_(&in), number_(number), files_(files), from_(loader.who(), in) {
    auto magic = from_.value(magic_bytes{});
    if (magic == part_magic && !part) {
      part = read_part(from_, files);
      from_ = hashing_reader(loader.who(), in);
      magic = from_.value(magic_bytes{});
    }
    if (magic != checkpoint_magic) from_.fail("this is not a saved optimizer state");
    part_ = part.value_or(model_part{});
    from_.expect_same("the rank within the node", part_.index, number % part_.count);
    auto const nodes = files / part_.count;
    auto const version = from_.value(std::uint32_t{});
    old_ = migrations::nameless_state<Loader>::open(loader, in, version);
    header_ = old_ ? old_->read_header(nodes)
                   : read_header(from_, version, nodes, std::ssize(loader.model().spans()));
  }

  //! Gives the header to the loader. Call it before anything else is read.
  void describe() { loader_->describe(number_, files_, part_, header_); }
  [[nodiscard]] bool is_interrupted() const noexcept { return header_.flags.interrupted; }
  //! The number of steps in the saved state, including skipped ones.
  [[nodiscard]] std::int64_t calls() const noexcept { return header_.step + header_.skipped; }

  //! Whether every rank has to call read_all(), because the header has no checksum of its own.
  [[nodiscard]] bool needs_whole_read() const noexcept { return old_.has_value(); }

  //! Reads to the end of the state, and compares its checksum. Unless needs_whole_read(), calls
  //! see(array, offset, bytes, this rank's runs) for each piece of a section that the loader knows.
  template <class See>
  void read_all(See const& see) {
    if (old_) {
      return old_->read_sections(number_, header_, [this](auto& from, std::string_view name) {
        this->read_section(from, name, [](auto const&...) {});
      });
    }
    for (auto left = from_.number(); left > 0; --left) read_section(from_, from_.text(), see);
    from_.hash();
  }
  void read_all() {
    read_all([](auto const&...) {});
  }
  //! Seeks to this rank's runs and reads only them, so no checksum is compared. Calls
  //! see(array, offset, bytes) for each piece. needs_whole_read() must be false.
  template <class See>
  void read_runs(See const& see) {
    for (auto left = from_.number(); left > 0; --left) {
      auto const name = from_.text();
      auto const size = from_.value(std::uint64_t{});
      if (size >> 60 != 0) from_.fail("a section is too long; the file is damaged");
      auto const start = in_->tellg();
      auto const seek = [&](std::uint64_t byte) {
        in_->seekg(start + static_cast<std::streamoff>(byte));
      };
      if (auto const array = loader_->open(number_, name, size)) {
        for (auto const& run : loader_->runs(*array)) {
          seek(at(run.from) * array->element);
          read_pieces(from_, *array, run.from, run.length, [&](std::int64_t first, auto bytes) {
            take(*array, {&run, 1}, first, bytes);
            see(*array, first, bytes);
          });
        }
      }
      seek(size);
    }
  }

 private:
  //! Reads `count` elements in pieces and calls f(offset, bytes) for each. Pieces are split at
  //! multiples of 8 bytes, as migrations::fnv_reader requires.
  template <class Reader, class F>
  void read_pieces(Reader& from, stored_array const& array, std::int64_t first, std::int64_t count,
                   F const& f) {
    auto const most = static_cast<std::int64_t>(piece_length<std::byte> / array.element);
    for (auto const end = first + count; first < end; first += most) {
      buffer_.resize(at(std::min(most, end - first)) * array.element);
      from.read(buffer_);
      f(first, std::span<std::byte const>(buffer_));
    }
  }
  void take(stored_array const& array, std::span<reshard_run const> runs, std::int64_t first,
            std::span<std::byte const> bytes) {
    for_each_cut(runs, array.element, first, bytes,
                 [&](reshard_run const& cut, auto own) { loader_->take(array, cut, own); });
  }
  //! Reads the size and content of a section.
  template <class Reader, class See>
  void read_section(Reader& from, std::string_view name, See const& see) {
    auto const size = from.value(std::uint64_t{});
    auto const array = loader_->open(number_, name, size);
    if (!array) return from.skip(size);
    auto runs = loader_->runs(*array);
    if (array->masks) runs = {{number_, loader_->rank(), 0, 0, array->length}};
    read_pieces(from, *array, 0, array->length, [&](std::int64_t first, auto bytes) {
      take(*array, runs, first, bytes);
      see(*array, first, bytes, runs);
    });
  }

  Loader* loader_;
  std::istream* in_;
  int number_, files_;
  model_part part_;
  hashing_reader from_;
  std::optional<migrations::nameless_state<Loader>> old_;  // If set, it replaces from_.
  stored_header header_;
  std::vector<std::byte> buffer_;
};

//! Loads a rank's state from its own file only. The file must have the optimizer's shard
//! boundaries.
template <class Loader>
void load_own_stream(Loader& loader, std::istream& in) {
  auto const& to = loader.target();
  stream_source file(loader, in, loader.rank(), to.ranks * to.part.count);
  file.describe();
  file.read_all();
  if (file.is_interrupted() && to.ranks * to.part.count > 1) {
    loader.fail(
        "the file holds the state of a failed step; load the files of all ranks that are left");
  }
  if (loader.old_part(loader.rank()) != to) {
    loader.fail(
        "the shards in the file begin elsewhere than this optimizer's; load the files of all "
        "ranks");
  }
  if (loader.has_mean() && to.ranks > 1)
    loader.fail("the file has a shard of the residuals' mean; load the files of all ranks");
  loader.finish();
}

//! Loads a rank's state from the files of all old ranks, without communication. The rank therefore
//! verifies the checksum of every file that it needs. Without hierarchical sync it reads all files,
//! so that all ranks reject the same input. After a failed step, lost ranks' entries are null.
template <class Loader>
void load_streams(Loader& loader, std::span<std::istream* const> files) {
  if (files.empty()) loader.fail("there are no files");
  auto const count = static_cast<int>(files.size());
  std::vector<int> lost;
  std::vector<std::optional<stream_source<Loader>>> ahead(files.size());
  // Read the headers first, because any of them may show that the state is from a failed step. If
  // one stream holds several files, only its first header can be read ahead.
  for (auto next = files.begin(); next != files.end(); ++next) {
    auto const number = static_cast<int>(next - files.begin());
    if (*next == nullptr) {
      lost.push_back(number);
    } else if (std::find(files.begin(), next, *next) == next) {
      auto& file = ahead[static_cast<std::size_t>(number)].emplace(loader, **next, number, count);
      if (file.is_interrupted()) loader.set_interrupted();
    }
  }
  expect(lost.empty() || loader.is_interrupted(), loader.who(),
         "one of the files is a null pointer, and none is of a failed step");
  loader.set_lost(std::move(lost));
  for (int number = 0; number < count; ++number) {
    auto* const in = files[static_cast<std::size_t>(number)];
    if (in == nullptr) continue;
    auto& begun = ahead[static_cast<std::size_t>(number)];
    auto file = begun ? std::move(*begun) : stream_source(loader, *in, number, count);
    file.describe();
    if (loader.target().part.count == 1 || file.needs_whole_read() || loader.needs(number))
      file.read_all();
  }
  loader.finish();
}

}  // namespace scape::detail
