// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A checkpoint that a release wrote (fixtures/README.md), and ranks that continue its training.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <sstream>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>

#include "fixtures/problem.hpp"
#include "temporary_folder.hpp"
#include "thread_backend.hpp"

namespace scape::testing::released {

using namespace fixtures;
namespace fs = std::filesystem;

inline std::string content_of(fs::path const& file) {
  std::ostringstream content;
  content << std::ifstream(file, std::ios::binary).rdbuf();
  return content.str();
}
//! A fixture, with a private copy of its folder.
struct fixture : recipe {
  report want{};
  std::vector<std::string> streams;
  temporary_folder copy;
  sparse_optimizer_options options{.ramp_steps = 0, .format = wire::float32, .lag = lag};

  explicit fixture(recipe const& r) : recipe(r) {
    auto const source = fs::path(__FILE__).parent_path() / "../fixtures" / name;
    auto const reported = content_of(source / "reported");
    REQUIRE(reported.size() == sizeof(want));
    std::memcpy(&want, reported.data(), sizeof(want));
    for (int p = 0; p < savers; ++p) streams.push_back(content_of(stream_path(source, p)));
    if (!is("cuda")) fs::copy(source / "folder", copy.path);
    if (is("dense")) options.ramp_steps = 1 << 30;  // overrides own densities too
    if (is("ea9d5b1")) options.format = wire::float4;
    options.master_weights = is("master");
  }
  [[nodiscard]] bool is(char const* word) const { return std::strstr(name, word) != nullptr; }
};

template <class Rule>
struct trainer {
  using optimizer = sparse_optimizer<Rule, thread_communicator>;
  thread_communicator& comm;
  fixture const& f;
  layout l = make_layout(comm.size());
  host_buffer storage{optimizer::storage_bytes(l, f.options)};
  host_buffer scratch{optimizer::scratch_bytes(l, f.options)};
  host_context ctx{scratch.bytes()};
  optimizer opt{comm, l, f.options, storage.bytes()};
  checkpoint_directory folder{f.copy.path};
  row weights{};

  void load_streams(std::vector<std::string> const& contents) {
    std::vector<std::istringstream> files(contents.begin(), contents.end());
    std::vector<std::istream*> all(files.size());
    std::ranges::transform(files, all.begin(), [](auto& in) { return &in; });
    comm.size() == std::ssize(all) ? opt.load(ctx, files[rank()]) : opt.load(ctx, std::span(all));
    weights = f.want.weights;
  }
  std::string saved() {
    std::ostringstream out;
    opt.save(ctx, out);
    return out.str();
  }
  auto load() { return folder.load(ctx, opt, weights); }
  void step() {
    auto const g = gradient(f, weights, static_cast<int>(opt.calls()), comm.rank());
    opt.step(ctx, weights, g, {.lr = lr});
  }
  void step_and_save(int times) {
    for (int i = 0; i < times; ++i) {
      step();
      folder.save(ctx, opt, weights);
    }
  }
  template <class Shard>
  void put(Shard shard, row& all) const {
    std::ranges::copy(shard, all.begin() + l.begin(comm.rank()));
  }
  [[nodiscard]] std::size_t rank() const { return static_cast<std::size_t>(comm.rank()); }
};

template <class Rule = adamw, class Body>
void on_fixture(int ranks, fixture const& f, Body const& body) {
  thread_backend::ranks(ranks, [&](thread_communicator& comm) {
    trainer<Rule> t{comm, f};
    body(t);
  });
}

}  // namespace scape::testing::released
