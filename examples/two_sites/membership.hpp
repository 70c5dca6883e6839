// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides which of two sites train. scape chooses no members, so a trainer brings such a class, or
//! asks its scheduler.
//!
//! Site 0 is the primary: it starts alone, and goes on alone if contact is lost. Site 1 knocks at
//! its door, and exits if contact is lost. So a split network never leaves two trainings.
//!
//! The door is open only while site 1 is absent. Off loopback, all ranks need the same
//! SCAPE_SECRET.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <exception>
#include <stdexcept>
#include <stop_token>
#include <string>
#include <thread>
#include <utility>

#include <scape/comm/gloo.hpp>
#include <scape/gather.hpp>

inline constexpr int per_site = 2;  //!< The ranks of a site, which is one node.

struct arguments {
  std::string host;  //!< The address of the primary site.
  int port = 0;      //!< The first of three ports there.
  int site = 0, local_rank = 0;
  std::string folder;
  long steps = 0;
  std::chrono::milliseconds micro_batch_time{};

  arguments(int argc, char** argv) {
    if (argc != 8) {
      throw std::invalid_argument(
          "usage: two_sites HOST PORT SITE LOCAL_RANK FOLDER STEPS MILLISECONDS_PER_MICRO_BATCH");
    }
    host = argv[1];
    port = std::stoi(argv[2]);
    site = std::stoi(argv[3]);
    local_rank = std::stoi(argv[4]);
    folder = argv[5];
    steps = std::stol(argv[6]);
    micro_batch_time = std::chrono::milliseconds(std::stoi(argv[7]));
    if (site < 0 || site > 1 || local_rank < 0 || local_rank >= per_site)
      throw std::invalid_argument("SITE and LOCAL_RANK must be 0 or 1");
  }
};

class membership {
 public:
  explicit membership(arguments given) : given_(std::move(given)), sites_(is_primary() ? 1 : 2) {
    if (is_primary()) {
      open_door();
      return;
    }
    for (auto const until = clock::now() + patience; !meet_at_door();) {
      if (clock::now() > until) throw std::runtime_error("the primary site does not answer");
    }
  }

  [[nodiscard]] bool is_primary() const noexcept { return given_.site == 0; }

  //! Collective over `current`, which is null at first. Returns whether to call connect(). Only a
  //! lone site asks its first rank, so no step waits for the slow link here.
  [[nodiscard]] bool have_changed(scape::gloo_communicator* current) {
    if (!has_changed_ && sites_ == 1 && scape::gather({}, *current, knocks_.exchange(0))[0] > 0) {
      sites_ = 2;
      has_changed_ = true;
    }
    return std::exchange(has_changed_, false);
  }
  //! Each number of sites has a port of its own, so a site that returns early waits for its turn.
  [[nodiscard]] scape::gloo_communicator connect() const {
    return {address(sites_),
            given_.site * per_site + given_.local_rank,
            sites_ * per_site,
            {.deadline = timeout, .startup_deadline = patience}};
  }
  //! Call it in the handler of `why`. It rethrows unless this is the primary site of two.
  void lose_other_site(scape::gloo_communicator* current, std::exception const& why) {
    if (current != nullptr) current->abort(why.what());  // Its end must not wait for lost ranks.
    if (!is_primary() || sites_ == 1) throw;
    if (given_.local_rank == 0) std::printf("%s\n", why.what());
    go_on_alone(false);
    open_door();
  }
  //! Call it after the last step. The other site may have been lost so late that only some ranks
  //! have noticed. It then returns false, and this rank must go on with them.
  [[nodiscard]] bool agree_on_end(scape::gloo_communicator& current) {
    if (!is_primary() || sites_ == 1 || go_on_alone(true)) return true;
    current.abort("the other site was lost in the last step");
    return false;
  }

 private:
  using clock = std::chrono::steady_clock;
  static constexpr std::chrono::seconds timeout{60}, patience{180};

  [[nodiscard]] std::string address(int offset) const {
    return given_.host + ':' + std::to_string(given_.port + offset);
  }
  //! Collective over the primary site. Returns whether all its ranks have ended.
  bool go_on_alone(bool has_ended) {
    sites_ = 1;
    has_changed_ = true;
    auto site = connect();
    return std::ranges::min(scape::gather({}, site, has_ended ? 1 : 0)) == 1;
  }
  //! Returns true if the primary site's first rank and all ranks of site 1 have met. So training
  //! never waits for a site that is incomplete, or that lacks the secret.
  [[nodiscard]] bool meet_at_door() const try {
    scape::gloo_communicator const all(
        address(0), is_primary() ? 0 : 1 + given_.local_rank, 1 + per_site,
        {.startup_deadline = std::chrono::seconds(2), .connections = 1});
    return true;
  } catch (scape::peer_error const&) {
    return false;
  }
  //! Listens until site 1 has knocked.
  void open_door() {
    if (given_.local_rank != 0) return;
    door_ = std::jthread([this](std::stop_token const& stop) {
      for (std::string last_error; !stop.stop_requested();) {
        try {
          if (!meet_at_door()) continue;
          knocks_ = 1;
          return;
        } catch (std::exception const& e) {
          if (std::exchange(last_error, e.what()) != e.what())
            std::fprintf(stderr, "site 1 cannot join: %s\n", e.what());
          std::this_thread::sleep_for(std::chrono::seconds(1));
        }
      }
    });
  }

  arguments given_;
  int sites_;
  bool has_changed_ = true;
  std::atomic<int> knocks_ = 0;
  std::jthread door_;
};
