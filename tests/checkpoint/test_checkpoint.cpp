// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <fstream>
#include <limits>
#include <span>
#include <sstream>
#include <string>
#include <string_view>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/detail/base/xxh64.hpp>

#include "cases/checkpoint.hpp"
#include "support/allocation_counter.hpp"

namespace {
using namespace scape::testing;

//! A saved state whose numbers can be changed, with hashes that are right all the same.
class forged_state {
 public:
  explicit forged_state(std::string text) : text_(std::move(text)) {
    while (hash_before(header_) != number_at(header_)) ++header_;
  }
  //! The first hash, which ends the description of the state.
  [[nodiscard]] std::size_t header() const { return header_; }
  [[nodiscard]] std::size_t size() const { return text_.size(); }

  [[nodiscard]] std::string with(std::size_t byte, std::uint64_t value) const {
    auto forged = *this;
    std::memcpy(forged.text_.data() + byte, &value, sizeof(value));
    for (auto const end : {header_, text_.size() - 8}) {
      auto const hash = forged.hash_before(end);
      std::memcpy(forged.text_.data() + end, &hash, sizeof(hash));
    }
    return forged.text_;
  }

 private:
  [[nodiscard]] std::uint64_t hash_before(std::size_t end) const {
    scape::detail::xxh64 hash;
    hash.add(std::as_bytes(std::span(text_).first(end)));
    return hash.value();
  }
  [[nodiscard]] std::uint64_t number_at(std::size_t byte) const {
    std::uint64_t number = 0;
    std::memcpy(&number, text_.data() + byte, sizeof(number));
    return number;
  }

  std::string text_;
  std::size_t header_ = 8;
};

//! Rank 0 of 1, whose messages are lost from some time on.
struct lossy_communicator : scape::self_communicator {
  struct handle_type {
    bool const* lost;
    void wait(scape::host_context const&) const {
      if (*lost) throw scape::peer_error("all_gather", "lost, as the test wants it", 0, 0, 1);
    }
  };
  bool lost = false;

  handle_type all_gather(auto const&... arguments) const {
    self_communicator::all_gather(arguments...);
    return {&lost};
  }
  handle_type exchange(auto const&... arguments) const {
    self_communicator::exchange(arguments...);
    return {&lost};
  }
};

TEST_CASE("a state that lost a mask is saved as that of a failed step") {
  for (bool const loads : {false, true}) {
    lossy_communicator comm;
    optimizer_rig<thread_backend, scape::adams, lossy_communicator> r(comm, {200, 1},
                                                                      exact_options(0.1));
    r.step(integer_gradient(3, 0, 0, 200));
    comm.lost = true;
    CHECK_THROWS_AS(loads ? r.load("no state") : r.optimizer.synchronize(r.ctx), scape::error);
    CHECK(is_of_failed_step(r.saved()));
  }
}

TEST_CASE("a disk that is full at the very end is noticed") {
  thread_backend::ranks(1, [&](auto& comm) {
    optimizer_rig<thread_backend, scape::adams> r(comm, {10, 1}, checkpoint_options(1));
    std::ofstream full("/dev/full");
    CHECK(raises<scape::checkpoint_error>([&] { r.optimizer.save(r.ctx, full); }, {"disk full"}));
  });
}

TEST_CASE("a file that lies, with hashes that are right, is refused") {
  scape::layout const l(100, 2);  // shards of 64 and 36
  thread_backend::ranks(2, [&](auto& comm) {
    optimizer_rig<thread_backend, scape::adams> r(
        comm, l, checkpoint_options(1, scape::wire::float32));  // the masks are last
    train(r, comm.rank(), 0, 5);
    forged_state const file(r.saved());
    auto const before = r.state();
    auto const refused = [&](std::size_t byte, std::uint64_t value,
                             std::string_view part = "load") {
      return raises<scape::checkpoint_error>([&] { r.load(file.with(byte, value)); }, {part});
    };
    REQUIRE(file.header() == 147);
    std::uint64_t const most = std::numeric_limits<std::int64_t>::max();
    for (auto const value : {most, most - 1, most / 2, most + 1, ~std::uint64_t{0}}) {
      CHECK(refused(step_at, value, "which cannot be"));
      CHECK(refused(step_at + 8, value, "which cannot be"));
      // Rank, ranks, lag, buckets, flags; the lengths of "adams" and "parameters" around the number
      // of tensors; the tensor's length, the three boundaries and beta1.
      for (auto const byte : {12, 20, 28, 52, 60, 68, 81, 89, 107, 115, 123, 131, 139}) {
        CHECK(refused(static_cast<std::size_t>(byte), value));
      }
      // Behind the hash: the number of parts, the length of "residual" and the part's size.
      CHECK(refused(file.header() + 8, value));
      CHECK(refused(file.header() + 16, value, "a text is too long"));
      CHECK(refused(file.header() + 32, value, "the size of a part"));
    }
    CHECK(refused(flags_at, 8, "the flags in the file are unknown"));
    CHECK(refused(flags_at, 3, "the flags in the file are unknown"));
    for (std::uint64_t const version : {5U, 23U})  // The rank follows in the same word.
      CHECK(refused(8, version, "expected 6 to 22"));
    CHECK(refused(8, 23, "a later release"));
    // The last word of the masks belongs to the 36 elements of the second shard.
    CHECK(refused(file.size() - 16, ~std::uint64_t{0}, "beyond the end of a shard"));
    CHECK(refused(file.size() - 16, std::uint64_t{1} << 36, "beyond the end of a shard"));
    CHECK(r.state() == before);
    r.load(file.with(step_at, 7));
    CHECK(r.steps() == 7);
  });
}

TEST_CASE("a small file that speaks of many ranks takes no more memory than it has") {
  constexpr std::int64_t n = 1 << 20, ranks = 1 << 12;
  std::string text = "scapeopt";
  auto const add = [&](auto value) {
    text.append(reinterpret_cast<char const*>(&value), sizeof(value));
  };
  auto const add_text = [&](std::string_view value) {
    add(std::uint64_t{value.size()});
    text += value;
  };
  add(scape::detail::checkpoint_version);
  for (std::int64_t const x : {0, int{ranks}, 1, 3, 0, 1, 0}) add(x);  // from rank to flags
  add_text("adams");
  add(std::int64_t{1});
  add_text("parameters");
  add(n);
  for (std::int64_t p = 0; p <= ranks; ++p) add(p < ranks ? std::int64_t{0} : n);
  add(0.9);
  scape::detail::xxh64 hash;
  hash.add(std::as_bytes(std::span(text)));
  add(hash.value());
  add(std::int64_t{1});
  add_text("masks");
  add(std::uint64_t{ranks * n / 8});  // all shards have the longest one's words

  thread_backend::ranks(1, [&](auto& comm) {
    optimizer_rig<thread_backend, scape::adams> r(comm, {n, 1}, checkpoint_options(1));
    std::istringstream in(text);
    std::vector<std::istream*> const files(ranks, &in);
    largest_allocation = 0;
    CHECK(raises<scape::checkpoint_error>(
        [&] { r.optimizer.load(r.ctx, std::span<std::istream* const>(files)); }, {"ends early"}));
    CHECK(largest_allocation < 16 * n);
  });
}

TEST_CASE("ranks at the same step, however large, continue; with other masks they do not") {
  constexpr int ranks = 64;
  thread_backend::ranks(ranks, [&](auto& comm) {
    optimizer_rig<thread_backend, scape::adams> r(comm, {64 * ranks, ranks},
                                                  checkpoint_options(1, scape::wire::float32));
    train(r, comm.rank(), 0, 3);
    forged_state const file(r.saved());
    r.load(file.with(step_at, 12'165'505));
    train(r, comm.rank(), 3, 4);
    CHECK(r.steps() == 12'165'506);
    r.load(comm.rank() == 5 ? file.with(file.size() - 8 - 8, 1) : file.with(step_at, 3));
    CHECK(rejects([&] { train(r, comm.rank(), 3, 4); }, {"the masks", "differ"}));
  });
}

}  // namespace
