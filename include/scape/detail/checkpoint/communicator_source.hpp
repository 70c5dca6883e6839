// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sends the optimizer states that ranks hold in memory to the checkpoint loaders of a new job.
//!
//! All ranks announce which old state they hold. Each loader then requests the ranges that it needs
//! from their holders, so a rank that only sends does not need a reshard_plan.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <exception>
#include <numeric>
#include <span>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/run_exchange.hpp>
#include <scape/detail/comm/gather_values.hpp>

namespace scape::detail {

template <communicator C>
class communicator_source {
 public:
  //! `own` is this rank's state from the old job, in memory that the context can copy, or null if
  //! the rank is joining. `loader` receives its new state, and is null if the rank is leaving. Both
  //! must outlive this object.
  communicator_source(caller who, typename C::context_type const& ctx, C& comm,
                      state_view const* own, checkpoint_loader* loader,
                      std::size_t round_bytes = exchange_round_bytes)
      : who_(who), ctx_(ctx), comm_(&comm), own_(own), loader_(loader), round_bytes_(round_bytes) {}

  //! Fills the loaders of all ranks. This is collective and may be called only once. An old rank
  //! whose state nobody holds counts as lost: see checkpoint_loader::lost(). If one rank rejects
  //! the states, all ranks throw. The caller commits the loader afterwards. With `keeps_residuals`,
  //! a node that stays in the job keeps its own error-feedback residual, which saves sending it.
  void load(bool keeps_residuals = false) {
    auto const header = own_header();
    offers_ = gather(own_offer(header));
    expect_whole_new_job();
    find_holders();
    auto const headers = share_headers(header);
    on_all_loaders([&] {
      if (keeps_residuals) loader_->set_heirs(heirs());
      open(headers);
    });
    exchange_requests();
    move_sections();
    on_all_loaders([&] { loader_->finish(); });
  }
  //! Returns the old ranks whose state no rank holds. Valid on every rank after load().
  [[nodiscard]] std::vector<int> lost() const {
    std::vector<int> result;
    for (int source = 0; source < std::ssize(holders_); ++source) {
      if (holders_[at(source)] < 0) result.push_back(source);
    }
    return result;
  }
  //! The bytes of state that have come from other ranks.
  [[nodiscard]] std::int64_t received_bytes() const noexcept { return received_bytes_; }

 private:
  static constexpr std::size_t most_sections = 10;
  template <class T>
  using by_section = std::array<T, most_sections>;  // one entry per section of a state

  //! What each rank announces in the first all-gather. It carries only the hash of the header:
  //! headers grow with the job, so only one per node part is sent, in a later step.
  struct offer {
    int target = -1, targets = 0;
    int source = -1, sources = 0;
    model_part part = {};
    std::uint64_t header_bytes = 0, header_hash = 0;
    by_section<std::array<char, 32>> names = {};
    by_section<std::size_t> elements = {}, sizes = {};  // bytes
    by_section<spread> kinds = {};
  };
  struct request {
    std::size_t section = 0;
    reshard_run run;
  };

  template <class T>
  [[nodiscard]] std::vector<T> gather(T const& own) const {
    return gather_values(who_, ctx_, *comm_, std::vector<T>(1, own));
  }
  //! Calls f on every rank that has a loader. Collective: if f throws on one rank, all ranks throw.
  template <class F>
  void on_all_loaders(F const& f) const {
    std::exception_ptr failure;
    std::array<char, 256> why = {};
    try {
      if (loader_ != nullptr) f();
    } catch (std::exception const& e) {
      failure = std::current_exception();
      ("rank " + std::to_string(comm_->rank()) + " cannot load: " + e.what())
          .copy(why.data(), why.size() - 1);
    }
    auto const ranks = gather(why);
    if (failure) std::rethrow_exception(failure);
    for (auto const& text : ranks) {
      if (text[0] != 0) fail_checkpoint(who_, text.data());
    }
  }
  //! An all-to-all-v of host bytes. The message to rank r starts at bytes[first[r]], and rank s
  //! sends counts[s * size + r] bytes to rank r. Returns the received messages, indexed by sender.
  [[nodiscard]] std::vector<std::string> send(std::string bytes,
                                              std::span<std::int64_t const> first,
                                              std::span<std::int64_t const> counts) const {
    auto const size = comm_->size(), rank = comm_->rank();
    checkpoint_section const own("", spread::sharded, std::span(bytes));
    run_traffic traffic{std::vector<int>(at(size)), 1, &own};
    std::iota(traffic.holders.begin(), traffic.holders.end(), 0);
    for (int peer = 0; peer < size; ++peer) {
      if (auto const n = counts[at(rank) * at(size) + at(peer)]; n > 0)
        traffic.out.push_back({rank, peer, first[at(peer)], 0, n});
      if (auto const n = counts[at(peer) * at(size) + at(rank)]; n > 0)
        traffic.in.push_back({peer, rank, first[at(rank)], 0, n});
    }
    traffic.bound = {.end = std::ranges::max(counts), .peers = size};
    std::vector<std::string> received(at(size));
    run_exchange(who_, ctx_, *comm_, traffic, round_bytes_).run([&](auto const& piece, auto part) {
      received[at(piece.source)].append(reinterpret_cast<char const*>(part.data()), part.size());
    });
    // NOLINTNEXTLINE(clang-analyzer-core.StackAddressEscape): ~guarded_memory() unlinks it
    return received;
  }

  //! Serializes this rank's header with the rank field set to 0, so that all ranks with the same
  //! node part produce the same bytes.
  [[nodiscard]] std::string own_header() const {
    if (own_ == nullptr) return {};
    std::ostringstream out;
    hashing_writer to(who_, out);
    auto header = own_->header;
    header.rank = 0;
    write_header(to, header);
    return out.str();
  }
  [[nodiscard]] offer own_offer(std::string const& header) const {
    offer result;
    // Tell the others this loader's rank in the new job, and that job's size. A loader with a
    // tensor_map knows only one part of the new job, so it leaves both fields unset.
    if (loader_ != nullptr && !loader_->has_map()) {
      result.target = loader_->rank();
      result.targets = loader_->target().ranks * loader_->target().part.count;
    }
    if (own_ == nullptr) return result;
    result.source = own_->part.file_of(static_cast<int>(own_->header.rank));
    result.sources = own_->ranks();
    result.part = own_->part;
    result.header_bytes = header.size();
    xxh64 hash;
    hash.add(std::as_bytes(std::span(header)));
    result.header_hash = hash.value();
    for (std::size_t i = 0; auto const& section : own_->sections) {
      auto& name = result.names.at(i);
      section.name.copy(name.data(), name.size() - 1);
      result.elements[i] = section.element;
      result.kinds[i] = section.kind;
      result.sizes[i++] = section.bytes.size();
    }
    return result;
  }

  // Every rank checks the same gathered offers, so all ranks throw the same error.
  void expect_of(int rank, bool ok, char const* what) const {
    if (!ok) fail_checkpoint(who_, "rank " + std::to_string(rank) + " " + what);
  }
  void expect_whole_new_job() const {
    auto const loaders =
        std::ranges::count_if(offers_, [](auto const& o) { return o.target >= 0; });
    std::vector<char> found(at(loaders));
    for (int rank = 0; rank < comm_->size(); ++rank) {
      auto const& o = offers_[at(rank)];
      if (o.target < 0) continue;
      expect_of(rank, o.targets == loaders && std::exchange(found[at(o.target)], 1) == 0,
                "loads for another job: its optimizer's rank or world size does not match the "
                "ranks that are loading");
    }
  }
  void find_holders() {
    for (int rank = 0; rank < comm_->size(); ++rank) {
      auto const& o = offers_[at(rank)];
      if (o.source < 0) continue;
      if (holders_.empty()) {
        holders_.assign(at(o.sources), -1);
        speakers_.assign(at(o.part.count), -1);
        elements_ = o.elements;
      }
      expect_of(rank,
                at(o.sources) == holders_.size() && at(o.part.count) == speakers_.size() &&
                    o.elements == elements_,
                "has a state whose world size, node size or arrays differ from the lower ranks'");
      expect_of(rank, std::exchange(holders_[at(o.source)], rank) < 0,
                "has the state of the same old rank as a lower rank");
      auto& speaker = speakers_[at(o.part.index)];
      if (speaker < 0) speaker = rank;
      expect_of(rank, o.header_hash == offers_[at(speaker)].header_hash,
                "has a state of another step, model, rule or sharding than the lower ranks");
    }
    if (holders_.empty()) fail_checkpoint(who_, "no rank has a state");
    if (std::ranges::count(speakers_, -1) > 0)
      fail_checkpoint(who_, "one part of the model is lost: no rank has the masks for it");
  }

  //! Returns, for each old node, the new node that inherits its residual. A node that stays keeps
  //! its own. The residual of a node that leaves goes to the new node with the fewest residuals so
  //! far.
  [[nodiscard]] std::vector<int> heirs() const {
    auto const& to = loader_->target();
    std::vector<int> result(holders_.size() / speakers_.size(), -1);
    std::vector<int> terms(at(to.ranks));
    for (auto const& o : offers_) {
      if (o.source < 0 || o.target < 0) continue;
      auto& heir = result[at(o.source / o.part.count)];
      if (heir < 0) ++terms[at(heir = o.target / to.part.count)];
    }
    for (auto const& o : offers_) {
      if (o.source < 0 || result[at(o.source / o.part.count)] >= 0) continue;
      auto const fewest = std::ranges::min_element(terms);
      result[at(o.source / o.part.count)] = static_cast<int>(fewest - terms.begin());
      ++*fewest;
    }
    return result;  // the entry of a lost node remains -1
  }

  [[nodiscard]] std::vector<std::string> share_headers(std::string const& own) const {
    auto const size = at(comm_->size());
    std::vector<std::int64_t> counts(size * size);
    for (auto const speaker : speakers_) {
      std::ranges::fill(std::span(counts).subspan(at(speaker) * size, size),
                        static_cast<std::int64_t>(offers_[at(speaker)].header_bytes));
    }
    return send(own, std::vector<std::int64_t>(size), counts);
  }
  void open(std::vector<std::string> const& texts) {
    std::vector<stored_header> headers;
    for (auto const speaker : speakers_) {
      std::istringstream in(texts[at(speaker)]);
      hashing_reader from(who_, in);
      headers.push_back(read_header(from, checkpoint_version));
    }
    loader_->set_lost(lost());
    arrays_.resize(holders_.size());
    for (auto const holder : holders_) {
      if (holder < 0) continue;
      auto const& o = offers_[at(holder)];
      auto& header = headers[at(o.part.index)];
      header.rank = o.source / o.part.count;
      loader_->describe(o.source, o.sources, o.part, header);
      for (std::size_t i = 0; i < most_sections; ++i) {
        auto const array = loader_->open(o.source, o.names[i].data(), o.sizes[i]);
        if (!array) continue;
        arrays_[at(o.source)][i] = *array;
        for (auto run : loader_->runs(*array)) {
          run.target = comm_->rank();
          in_[i].push_back(run);
        }
      }
    }
  }
  void exchange_requests() {
    std::vector<std::string> by_holder(at(comm_->size()));
    for (std::size_t i = 0; i < most_sections; ++i) {
      for (auto const& run : in_[i]) {
        request const wanted{i, run};
        by_holder[at(holders_[at(run.source)])].append(reinterpret_cast<char const*>(&wanted),
                                                       sizeof(wanted));
      }
    }
    std::string all;
    std::vector<std::int64_t> first, counts;
    for (auto const& bytes : by_holder) {
      first.push_back(std::ssize(all));
      counts.push_back(std::ssize(bytes));
      all += bytes;
    }
    for (auto const& bytes : send(all, first, gather_values(who_, ctx_, *comm_, counts))) {
      for (std::size_t byte = 0; byte < bytes.size(); byte += sizeof(request)) {
        request wanted;
        std::memcpy(static_cast<void*>(&wanted), &bytes[byte], sizeof(wanted));
        out_[wanted.section].push_back(wanted.run);
      }
    }
  }
  void move_sections() {
    by_section<run_traffic> sections;
    by_section<run_extent> own;
    for (std::size_t i = 0; i < most_sections; ++i) {
      if (elements_[i] == 0) continue;
      sections[i] = {holders_,
                     elements_[i],
                     own_ ? &own_->sections[i] : nullptr,
                     std::move(out_[i]),
                     std::move(in_[i]),
                     offers_[at(speakers_[0])].kinds[i] == spread::summed};
      own[i] = sections[i].extent();
    }
    auto const extents = gather(own);
    for (std::size_t i = 0; i < most_sections; ++i) {
      if (elements_[i] == 0) continue;
      std::vector<run_extent> ranks(extents.size());
      std::ranges::transform(extents, ranks.begin(), [&](auto const& rank) { return rank[i]; });
      sections[i].bound = bound_of(ranks);
      move_section(i, sections[i]);
    }
  }
  void move_section(std::size_t i, run_traffic const& traffic) {
    run_exchange(who_, ctx_, *comm_, traffic, round_bytes_).run([&](auto const& piece, auto bytes) {
      loader_->take(arrays_[at(piece.source)][i], piece, bytes);
      if (holders_[at(piece.source)] != comm_->rank()) received_bytes_ += std::ssize(bytes);
    });
  }

  caller who_;
  typename C::context_type ctx_;
  C* comm_;
  state_view const* own_;
  checkpoint_loader* loader_;
  std::size_t round_bytes_;
  std::vector<offer> offers_;  // indexed by rank in the communicator
  // For each old rank, the rank that holds its state now, or -1 if the state is lost.
  std::vector<int> holders_;
  // For each old node part, the first rank that holds a state of it. That rank sends the header.
  std::vector<int> speakers_;
  by_section<std::size_t> elements_ = {};
  std::vector<by_section<stored_array>> arrays_;  // indexed by old rank
  by_section<std::vector<reshard_run>> in_, out_;
  std::int64_t received_bytes_ = 0;
};

}  // namespace scape::detail
