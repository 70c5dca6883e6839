// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Assembles one rank's optimizer state from the states of an earlier job, which may have had other
//! ranks and shards. "Old" refers to that job, and "new" to the one that loads. In this file, a
//! "run" is not a training run, but a reshard_run: a contiguous range of elements that moves from
//! an old rank to a new one.
//!
//! A source (stream_source.hpp, communicator_source.hpp, or a binding's) drives the loader:
//!
//!     describe()  checks an old rank's header against the optimizer and the other headers
//!     open()      checks the size of one section of that rank
//!     runs()      returns the ranges of that section that this rank needs
//!     take()      stages their bytes in pieces; an element's terms must come by ascending old rank
//!     finish()    completes the state, once every rank for which needs() is true has been read

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/in_flight.hpp>
#include <scape/detail/checkpoint/lost_shard.hpp>
#include <scape/detail/checkpoint/shape_check.hpp>
#include <scape/detail/checkpoint/staged_state.hpp>
#include <scape/detail/checkpoint/stored_damping.hpp>
#include <scape/detail/geometry/reshard_buckets.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Describes one section (array) of the state that the old rank `source` saved.
struct stored_array {
  int source = 0;
  //! The index of the optimizer's section that receives the array. For a stored_flight it is the
  //! number of sections, for damping one more, for the learning rates two more, and for their
  //! history three more.
  std::size_t section = 0;
  route how = route::sharded;
  bool masks = false;       //!< the array holds masks, which are read whole or not at all
  std::size_t element = 0;  //!< bytes per element
  std::int64_t length = 0;
  bool bases = false;  //!< the array holds the damping state, rates or history, and is read whole
};

//! `bytes` holds an array's elements from index `first` on. For each run that overlaps them, calls
//! f(the overlapping piece of the run, the bytes of that piece).
template <class F>
void for_each_cut(std::span<reshard_run const> runs, std::size_t element, std::int64_t first,
                  std::span<std::byte const> bytes, F const& f) {
  for (auto const& run : runs) {
    auto const piece = run.cut(first - run.from, static_cast<std::int64_t>(bytes.size() / element));
    if (piece.length == 0) continue;
    f(piece, bytes.subspan(static_cast<std::size_t>(piece.from - first) * element,
                           static_cast<std::size_t>(piece.length) * element));
  }
}

//! Maps the old job's arrays to the new job's. A caller supplies this map when it has matched the
//! two jobs' tensors itself, for example by name.
struct tensor_map {
  using visitor = std::function<void(reshard_run const&)>;

  job_geometry from, to;  //!< `to` has one part: the optimizer's vector
  //! Splits a run of the plan into runs of the optimizer's array, whose order of a tensor's
  //! elements may differ from the old one.
  std::function<void(route, reshard_run const&, visitor const&)> scatter;
  //! Ranges of the optimizer's vector that the old job lacked, and that every step sends whole. Any
  //! other new element starts like one of a lost shard, outside the masks.
  run_list selected = {};
};

//! Validates and stages a saved state. Unless set_in_place() is used, the optimizer is unchanged
//! until commit(). Invalid input throws checkpoint_error. Ranks are numbered node by node, like a
//! checkpoint's files. The class is a template so that only programs that load compile it.
template <class Unused = void>
class basic_checkpoint_loader {
 public:
  //! `sections` are the optimizer's arrays, which commit() overwrites. The step counts in
  //! `expected` are ignored. `model`, `to` and `damping` must outlive the loader.
  basic_checkpoint_loader(caller who, checkpoint_header expected, layout const& model,
                          geometry const& to, std::vector<checkpoint_section> sections,
                          damping_plan const* damping = nullptr)
      : who_(who),
        header_(std::move(expected)),
        model_(&model),
        to_(&to),
        damping_(damping),
        sections_(std::move(sections)),
        new_job_(with_part({}, to)) {
    header_.whole_master_weights = false;  // set later if the files hold master weights
    for (int i = 0; i < to.part.count; ++i) {
      if (i == to.part.index) continue;
      new_job_.parts[at(i)] =
          end_to_end(part_runs(model.size(), {i, to.part.count}, static_cast<int>(to.runs.size())));
    }
  }

  // Call these setters before describe().
  //! Declares the old ranks whose state is unavailable. lost_shard.hpp says how their shards
  //! restart.
  void set_lost(std::vector<int> sources) { lost_ = std::move(sources); }
  //! Sets, for each old node, the new node that inherits its error-feedback residual.
  void set_heirs(std::vector<int> nodes) { heirs_ = std::move(nodes); }
  //! Declares that some states were saved after a failed step. The loader then uses the latest step
  //! count among them, takes each shard's masks from its owner, and drops any delayed update.
  void set_interrupted() noexcept { interrupted_ = true; }
  //! Loads directly into the memory of a newly constructed host optimizer, without a staging copy.
  //! If the load fails, that optimizer is unusable.
  void set_in_place() noexcept { in_place_ = true; }
  //! Loads only what applying the pending update takes, for an optimizer that will never step. Its
  //! error-feedback residual and sharded arrays are neither read nor written.
  void set_only_flight() noexcept { only_flight_ = in_place_ = true; }
  //! Uses the caller's tensor mapping instead of checking the headers against the model. The map
  //! must agree with the headers, and the caller must split every old residual into the same pieces
  //! for take().
  void set_map(tensor_map map) { map_ = std::move(map); }
  //! Compares the shapes that the files know with the model's: see shape_check. Not with a map.
  void check_shapes(bool refuses_swaps) {
    if (shape_check::applies_to(*model_)) shapes_.emplace(*model_, refuses_swaps);
  }

  //! Makes rates() return the saved learning rates: see last_rates.
  void read_rates() noexcept { reads_rates_ = true; }
  //! Makes history() return the saved history of the rates: see rate_jumps.
  void read_history() noexcept { reads_history_ = true; }

  //! Validates and records the header of old rank `source`, one of `sources` ranks, which held
  //! `part` of the model. It may be called more than once for the same rank.
  void describe(int source, int sources, model_part part, stored_header const& file) {
    auto const nodes = sources / part.count;
    expect_same("the rank within the node", part.index, source % part.count);
    expect_same("the number of ranks", file.ranks, nodes);
    auto there = geometry_of_shards(nodes, file.boundaries);
    there.part = part;
    if (map_) {
      expect_rule(*this, file, header_.rule);
    } else {
      there.runs = part_runs(model_->size(), part, static_cast<int>(there.runs.size()));
      expect_model(*this, file, header_.rule, *model_, lengths_within(*model_, there.runs));
    }
    expect_same("the rank", file.rank, source / part.count);
    expect_same("the lag", file.lag, header_.lag);
    constexpr auto most = std::int64_t{1} << 53;
    if (std::min(file.step, file.skipped) < 0 || std::max(file.step, file.skipped) > most) {
      fail("the file says " + std::to_string(file.step) + " steps and " +
           std::to_string(file.skipped) + " skipped ones, which cannot be valid counts");
    }
    if (!there.is_consistent()) fail("the shards in the file do not cover the tensors");
    // Comparing the bits also rejects negative values and NaN.
    if (std::bit_cast<std::uint64_t>(file.beta1) >= std::bit_cast<std::uint64_t>(1.0))
      fail("beta1 in the file is outside [0, 1)");
    if (!plan_) begin(file, there);
    accept_progress(file);
    accept_part(there);
    ranks_[at(source)].has_all_masks = file.flags.has_all_masks();
    ranks_[at(source)].unit = static_cast<float>((1 - header_.beta1) / (1 - file.beta1));
  }
  //! Whether this rank needs any data from old rank `source`. describe() must have seen a rank with
  //! the same node part as `source`.
  [[nodiscard]] bool needs(int source) const {
    auto const takes = [&](route how) { return plan().count(how, source, rank()) > 0; };
    if (takes_bases(source, rank()) || takes_history(source, rank())) return true;
    if (has_mean()) return takes(route::gathered);
    if (interrupted_) return takes(route::gathered) || takes(route::summed);
    return takes(route::sharded) || takes(route::summed) || takes(route::replicated);
  }

  //! Whether new rank `target` reads the damping section of old rank `source`. Normally it reads
  //! the section of the replica that the plan assigns to it. After a failed step the old replicas'
  //! bases may differ, so every node also reads the sections assigned to the first node.
  [[nodiscard]] bool takes_bases(int source, int target) const {
    auto const gives = [&](int to) { return plan().count(route::replicated, source, to) > 0; };
    return (reads_damping() || reads_rates_) &&
           (gives(target) || (interrupted_ && gives(target % plan().to().ranks_per_node())));
  }
  //! Whether new rank `target` reads the rates' history of old rank `source`. After a failed step
  //! the old ranks' histories may differ, so all new ranks read that of the first survivor.
  [[nodiscard]] bool takes_history(int source, int target) const {
    if (!reads_history_) return false;
    if (!interrupted_) return takes_bases(source, target);
    int first = 0;
    while (plan().is_lost(first)) ++first;
    return source == first;
  }
  //! Whether new rank `target` reads an array that has `bases` set.
  [[nodiscard]] bool takes_whole(stored_array const& array, int target) const {
    return array.section == sections_.size() + 3 ? takes_history(array.source, target)
                                                 : takes_bases(array.source, target);
  }

  //! Checks that the section `name` of old rank `source` has the right `size` in bytes, and returns
  //! its description, or nullopt if the optimizer does not use it. Call describe() for that rank
  //! first.
  [[nodiscard]] std::optional<stored_array> open(int source, std::string_view name,
                                                 std::uint64_t size) {
    auto const found = array_of(source, name, size);
    if (!found) return {};
    expect_size(size, *found);
    auto& opened = ranks_[at(source)].opened;
    if ((opened >> found->section & 1U) != 0)
      fail("a file has a duplicate section: " + std::string(name));
    opened |= 1U << found->section;
    return found;
  }
  [[nodiscard]] std::vector<reshard_run> runs(stored_array const& array) const {
    std::vector<reshard_run> result;
    if (array.bases) {
      if (takes_whole(array, rank())) result = {{array.source, rank(), 0, 0, array.length}};
      return result;
    }
    plan().for_each_run(array.how, array.source, rank(),
                        [&](reshard_run const& run) { result.push_back(run); });
    if (array.masks && !result.empty()) result = {{array.source, rank(), 0, 0, array.length}};
    return result;
  }
  //! Stages `bytes`, the data of `piece`, which is a part of a run from runs(). Pieces of masks
  //! must arrive in order. Masks that runs() did not request may be passed too, and are then
  //! compared with the other ranks' masks.
  void take(stored_array const& array, reshard_run const& piece, std::span<std::byte const> bytes) {
    // The buffer grows as data arrives, because the size that a file states may be corrupt.
    if (array.bases) {
      auto& from = ranks_[at(array.source)];
      auto const beyond = array.section - sections_.size();
      auto& all = beyond == 1 ? from.bases : beyond == 2 ? from.rates : from.history;
      all.insert(all.end(), bytes.begin(), bytes.end());
      return;
    }
    if (array.masks) return take_masks(array, bytes);
    if (array.how != route::sharded) return take_residual(array, piece, bytes);
    scatter(array.how, piece, array.element, bytes, [&](std::int64_t to, auto values) {
      if (array.section == sections_.size()) return put_flight(array, to, values);
      staged_.put(array.section, to, values);
    });
  }

  void finish() {
    std::int64_t covered = 0;
    for (auto const& part : parts_) covered += overlap_of(part.where.runs, to_->runs);
    if (!plan_ || (!map_ && covered != to_->size()))
      fail("the files do not cover all of this rank's parameters");
    for (int source = 0; source < plan().from().ranks(); ++source) {
      if (!plan().is_lost(source)) expect_sections(source);
    }
    // Mask errors are reported only now, so that a corrupt file fails with the clearer checksum
    // error.
    if (other_masks_) fail("the masks differ between the saved states");
    if (stray_bits_) fail("a mask in the file goes beyond the end of a shard");
    if (map_) staged_.select(map_->selected);
    staged_.finish(*model_);
    if (checks_shapes()) compare_shapes();
    if (damping_ != nullptr) assemble_damping();
    if (auto const v = index_of(second_moment_section); v < sections_.size()) {
      auto const restart = [&](auto const& run) { restart_second_moment(staged_.memory(v), run); };
      for (auto const& run : lost(route::sharded)) scatter(route::sharded, run, restart);
    }
    if (masks().empty()) return;
    xxh64 hash;
    hash.add(std::as_bytes(masks()));
    masks_hash_ = hash.value();
  }
  //! Copies the staged state into the optimizer, and returns the header with the loaded step
  //! counts.
  checkpoint_header const& commit() {
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      auto const bytes = staged_.bytes(s);
      sections_[s].copy(who_, sections_[s].bytes.data(), bytes.data(), bytes.size());
    }
    return header_;
  }

  // These accessors describe the optimizer that receives the state.
  [[nodiscard]] caller who() const noexcept { return who_; }
  [[nodiscard]] int rank() const noexcept { return to_->part.file_of(who_.rank); }
  [[nodiscard]] layout const& model() const noexcept { return *model_; }
  [[nodiscard]] geometry const& target() const noexcept { return *to_; }
  [[nodiscard]] checkpoint_header const& header() const noexcept { return header_; }
  [[nodiscard]] bool has_map() const noexcept { return map_.has_value(); }
  [[nodiscard]] bool has(std::string_view name) const noexcept {
    return index_of(name) < sections_.size();
  }
  [[noreturn]] void fail(std::string const& what) const { fail_checkpoint(who_, what); }

  // These accessors are valid after describe().
  //! The resharding plan. It covers only the old node parts that describe() has seen so far, and
  //! the new shards of this rank's node part.
  [[nodiscard]] reshard_plan const& plan() const noexcept {
    return *plan_;  // NOLINT(bugprone-unchecked-optional-access)
  }
  [[nodiscard]] bool is_interrupted() const noexcept { return interrupted_; }
  [[nodiscard]] std::vector<int> const& lost_ranks() const noexcept { return lost_; }
  [[nodiscard]] bool has_mean() const noexcept { return has_mean_; }
  [[nodiscard]] geometry const& old_part(int source) const { return part_of(source).where; }
  //! Returns the ranges of the model that `part` covered in the old job, even if describe() has not
  //! seen that part.
  [[nodiscard]] run_list old_runs(model_part part) const {
    return part_runs(model_->size(), part, buckets_);
  }
  //! The number of steps in the loaded state, including skipped ones.
  [[nodiscard]] std::int64_t calls() const noexcept { return header_.step + header_.skipped; }
  //! The runs that this rank would have taken from lost ranks.
  [[nodiscard]] std::vector<reshard_run> lost(route how) const {
    std::vector<reshard_run> result;
    for (auto const source : lost_)
      plan().for_each_run(how, source, rank(), [&](auto const& run) { result.push_back(run); });
    return result;
  }

  // Call these functions after finish().
  //! Overrides the step counts, since other optimizers of a failed job may have reached a later
  //! step.
  void set_progress(std::int64_t steps, std::int64_t skipped) noexcept {
    header_.step = steps;
    header_.skipped = skipped;
  }
  //! The loaded masks in the optimizer's memory layout, and their hash, which is equal on all
  //! replicas.
  [[nodiscard]] std::span<mask_word const> masks() const noexcept { return staged_.masks(); }
  [[nodiscard]] std::uint64_t masks_hash() const noexcept { return masks_hash_; }
  [[nodiscard]] std::vector<std::byte> const& damping_state() const noexcept {
    return damping_state_;
  }
  //! These two results are empty if the files have no such section.
  [[nodiscard]] std::span<std::byte const> rates() const noexcept {
    return first_of(&old_rank::rates);
  }
  [[nodiscard]] std::span<std::byte const> history() const noexcept {
    return first_of(&old_rank::history);
  }
  //! Describes a tensor that the files have in another shape, or is empty.
  [[nodiscard]] std::string changed_shape() const { return shapes_ ? shapes_->warning() : ""; }
  [[nodiscard]] stored_flight take_flight() noexcept { return std::exchange(flight_, {}); }

 private:
  struct old_rank {
    bool has_all_masks = true;
    unsigned opened = 0;  // bit s is set once section s has been opened
    float unit = 1;       // rescales this rank's residual from the saved beta1 to the new one
    std::vector<mask_word> masks = {};  // collects the pieces until all have arrived
    std::vector<std::byte> bases = {}, rates = {}, history = {};
  };
  //! The geometry and masks that all old ranks with the same node part must agree on.
  struct known_part {
    geometry where;
    std::int64_t words_per_rank = 0;
    std::optional<std::uint64_t> masks_hash = {};
  };

  static constexpr auto other_flights = "the files disagree about the pending delayed update";

  void expect_same(std::string_view what, std::int64_t got, std::int64_t want) const {
    expect_in_file(who_, what, got, want);
  }
  void expect_size(std::uint64_t size, stored_array const& array) const {
    expect_in_file(who_, "the size of a part of the optimizer state", size,
                   std::uint64_t{array.element * at(array.length)});
  }
  [[nodiscard]] std::span<std::byte const> first_of(
      std::vector<std::byte> old_rank::*section) const noexcept {
    for (auto const& each : ranks_) {
      if (!(each.*section).empty()) return each.*section;
    }
    return {};
  }
  [[nodiscard]] bool omits(checkpoint_section const& section) const noexcept {
    return only_flight_ && section.kind != spread::masks;
  }
  [[nodiscard]] bool checks_shapes() const noexcept { return shapes_ && !map_; }
  [[nodiscard]] bool reads_damping() const noexcept {
    return damping_ != nullptr || checks_shapes();
  }
  [[nodiscard]] known_part const& part_of(int source) const {
    return parts_[at(source) % parts_.size()];
  }
  [[nodiscard]] std::int64_t shard_length(int source) const {
    std::int64_t length = 0;
    for (auto const& run : plan().from().owned_by(source)) length += run.end - run.begin;
    return length;
  }
  [[nodiscard]] bool has_all_masks(int source) const noexcept {
    return ranks_[at(source)].has_all_masks;
  }
  [[nodiscard]] std::int64_t slots() const noexcept { return header_.lag > 1 ? header_.lag : 1; }
  //! The index of a section, or the number of sections if the optimizer has none of that name.
  [[nodiscard]] std::size_t index_of(std::string_view name) const noexcept {
    std::size_t s = 0;
    while (s < sections_.size() && sections_[s].name != name) ++s;
    return s;
  }

  void begin(stored_header const& file, geometry const& there) {
    header_.step = file.step;
    header_.skipped = file.skipped;
    header_.warms_up = file.flags.warms_up;
    has_mean_ = file.flags.mean_residual;
    interrupted_ = interrupted_ || file.flags.interrupted;
    migration_ = file.migration;
    buckets_ = static_cast<int>(there.runs.size());
    parts_.resize(at(there.part.count));
    ranks_.resize(parts_.size() * at(there.ranks));
  }
  void make_staging() {
    int terms = 0;
    for (int node = plan().from().nodes(); node-- > 0;) {
      if (plan().heir_of(node) != who_.rank) continue;
      first_term_ = node;
      ++terms;
    }
    staged_ = {*to_, sections_, !has_mean() && !map_ && terms > 1, in_place_};
  }
  void accept_progress(stored_header const& file) {
    // After a failed step, the ranks that had not seen the failure contribute ordinary states.
    bool const fits =
        interrupted_ ? !file.flags.mean_residual && file.migration == 0 : !file.flags.interrupted;
    if (!fits || file.flags.mean_residual != has_mean_ || file.migration != migration_)
      fail("the files have different formats, or were saved by different optimizers");
    if (!interrupted_) {
      expect_same("the step", file.step, header_.step);
      expect_same("the number of skipped steps", file.skipped, header_.skipped);
      return;
    }
    fewest_calls_ = std::min(fewest_calls_.value_or(calls()), file.step + file.skipped);
    if (file.step + file.skipped > calls()) {
      header_.step = file.step;
      header_.skipped = file.skipped;
    }
    if (calls() - *fewest_calls_ > most_steps_apart) {
      fail(concat({"the files were saved at steps ", *fewest_calls_, " and ", calls(),
                   ", too far apart to come from the same failure"}));
    }
  }
  void accept_part(geometry const& there) {
    constexpr auto differ = "the files come from runs with different shards";
    if (at(there.part.count) != parts_.size()) fail(differ);
    if (!map_ && std::ssize(there.runs) != buckets_) fail(differ);
    auto& known = parts_[at(there.part.index)];
    if (known.where.runs.empty()) {
      bool const first = !plan_;
      auto old_job = map_ ? map_->from : with_part(first ? job_geometry{} : plan().from(), there);
      plan_.emplace(std::move(old_job), map_ ? map_->to : new_job_, lost_, heirs_);
      if (first) make_staging();
      known.words_per_rank = there.words_per_rank();
      known.where = there;
    } else if (known.where != there) {
      fail(differ);
    }
  }

  [[nodiscard]] std::optional<stored_array> array_of(int source, std::string_view name,
                                                     std::uint64_t size) {
    auto const shard = shard_length(source);
    if (name == master_section || name == rest_section)
      return only_flight_ ? std::nullopt : owned_weights(source, name, size);
    auto const whole = [&](std::size_t beyond) {
      return stored_array{.source = source,
                          .section = sections_.size() + beyond,
                          .how = route::replicated,
                          .element = sizeof(float),
                          .length = static_cast<std::int64_t>(size / sizeof(float)),
                          .bases = true};
    };
    if (name == damping_section && reads_damping()) return whole(1);
    if (name == rates_section && reads_rates_) return whole(2);
    if (name == history_section && reads_history_) return whole(3);
    if (auto const kind = stored_flight::kind_of(name); kind != stored_flight::none) {
      if (interrupted_) return {};
      if (flight_.kind != stored_flight::none && flight_.kind != kind) fail(other_flights);
      flight_.kind = kind;
      resize_in_huge_pages(flight_.words, at(length_of(to_->owned(who_.rank))));
      return {{source, sections_.size(), route::sharded, /*masks=*/false, sizeof(std::uint32_t),
               shard}};
    }
    bool const mean = has_mean();
    auto const s = index_of(mean && name == mean_section ? residual_section : name);
    if (s == sections_.size() || omits(sections_[s])) return {};
    auto const& part = part_of(source);
    if (sections_[s].kind == spread::sharded)
      return {{source, s, route::sharded, /*masks=*/false, sections_[s].element, shard}};
    if (sections_[s].kind == spread::masks) {
      auto const words =
          has_all_masks(source) ? part.where.ranks * part.words_per_rank : mask_words(shard);
      return {{source, s, mean || interrupted_ ? route::gathered : route::replicated,
               /*masks=*/true, sizeof(mask_word), slots() * words}};
    }
    if (mean) return {{source, s, route::gathered, /*masks=*/false, sizeof(float), shard}};
    auto const n = part.where.size();
    bool const halves = size == 2 * at(n);
    return {
        {source, s, route::summed, /*masks=*/false, halves ? sizeof(bfloat16) : sizeof(float), n}};
  }
  //! Describes a stored rest_section or master_section, or returns nullopt if there is nothing to
  //! load from it. The file of an empty shard may have either section or neither.
  [[nodiscard]] std::optional<stored_array> owned_weights(int source, std::string_view name,
                                                          std::uint64_t size) {
    stored_array const array{source,          index_of(rest_section), route::sharded,
                             /*masks=*/false, sizeof(float),          shard_length(source)};
    expect_size(size, array);
    bool const whole = name == master_section;
    if (size == 0) return {};
    if (array.section == sections_.size()) {
      if (whole) fail("the file has master weights; set options.master_weights");
      return {};
    }
    if (std::exchange(found_rest_, true) && whole != header_.whole_master_weights)
      fail("only some files have master weights");
    header_.whole_master_weights = whole;
    return array;
  }
  void expect_sections(int source) const {
    auto const opened = ranks_[at(source)].opened;
    if (opened == 0 && !needs(source)) return;
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      auto const& section = sections_[s];
      if (omits(section)) continue;
      bool const expected = section.required || (found_rest_ && shard_length(source) > 0);
      if (expected && (opened >> s & 1U) == 0) fail("a file has no " + std::string(section.name));
    }
    if (flight_.kind != stored_flight::none && (opened >> sections_.size() & 1U) == 0)
      fail(other_flights);
  }

  template <class F>
  void scatter(route how, reshard_run const& run, F const& f) const {
    map_ ? map_->scatter(how, run, f) : f(run);
  }
  //! Calls f(offset in the optimizer's array, values) for the `bytes` of a piece.
  template <class F>
  void scatter(route how, reshard_run const& piece, std::size_t element,
               std::span<std::byte const> bytes, F const& f) const {
    scatter(how, piece, [&](reshard_run const& run) {
      f(run.to, bytes.subspan(at(run.from - piece.from) * element, at(run.length) * element));
    });
  }

  void take_residual(stored_array const& array, reshard_run const& piece,
                     std::span<std::byte const> bytes) {
    auto const unit = ranks_[at(array.source)].unit;
    auto const scale = has_mean() ? unit : plan().residual_scale(unit);
    if (!map_) {
      bool const first = has_mean() || plan().from().node_of(array.source) == first_term_;
      return staged_.add(array.section, piece.to, bytes, array.element, scale, first);
    }
    // The old residuals are summed one piece at a time, so that a bfloat16 residual needs no
    // full-length FP32 copy.
    auto const [sum, first] = open_sums_.try_emplace(piece.to, at(piece.length) * sizeof(float));
    add_residual<float>(bytes, array.element, scale, first, sum->second.data());
    if (!has_mean() && !plan().is_last_term(array.source)) return;
    scatter(array.how, piece, sizeof(float), sum->second, [&](std::int64_t to, auto values) {
      staged_.add(array.section, to, values, sizeof(float), 1, /*first=*/true);
    });
    open_sums_.erase(sum);
  }
  void put_flight(stored_array const& array, std::int64_t to, std::span<std::byte const> bytes) {
    auto const words = std::span(flight_.words).subspan(at(to), bytes.size() / array.element);
    std::ranges::copy(bytes, std::as_writable_bytes(words).begin());
    if (flight_.kind != stored_flight::sums) return;
    auto const scale = plan().residual_scale(ranks_[at(array.source)].unit);
    for (auto& word : words)
      word = word == 0 ? 0 : stored_flight::word_of(scale * stored_flight::value_of(word));
  }

  SCAPE_COLD void compare_shapes() {
    damping_plan const none({}, 1);
    stored_damping<Unused> const stored(who_, none, calls());
    for (int source = 0; shapes_ && source < plan().from().ranks(); ++source) {
      auto const& section = ranks_[at(source)].bases;
      if (section.empty()) continue;
      stored.for_each_matrix(section, [&](damped_matrix const& m, bool has_boost) {
        shapes_->compare(who_, m, old_part(source).runs, /*may_refuse=*/has_boost);
      });
    }
  }
  SCAPE_COLD void assemble_damping() {
    stored_damping<Unused> state(who_, *damping_, calls());
    auto const first = interrupted_ ? rank() % plan().to().ranks_per_node() : rank();
    for (int source = 0; source < plan().from().ranks(); ++source) {
      auto const section = std::exchange(ranks_[at(source)].bases, {});
      if (section.empty()) continue;
      bool const gives_bases = plan().replica_for(source, first) == source;
      // With a tensor_map, the runs of transposed tensors have offsets past the end of the vector.
      std::vector<reshard_run> common;
      plan().for_each_run(route::replicated, source, gives_bases ? first : rank(),
                          [&](reshard_run const& run) { common.push_back(run); });
      state.add(section, common, plan().from().node_of(source), gives_bases);
    }
    damping_state_ = state.finish();
  }

  void take_masks(stored_array const& array, std::span<std::byte const> bytes) {
    // The buffer grows as data arrives, because the size that a file states may be corrupt.
    auto& words = ranks_[at(array.source)].masks;
    auto const before = words.size();
    words.resize(before + bytes.size() / sizeof(mask_word));
    std::memcpy(words.data() + before, bytes.data(), bytes.size());
    if (std::ssize(words) < array.length) return;
    auto const all = std::exchange(words, {});
    if (!has_all_masks(array.source))
      return add_mask_blocks(array.source, all, 0, all.size() / at(slots()));
    auto& part = parts_[at(array.source) % parts_.size()];
    auto const block = at(part.words_per_rank);
    if (interrupted_) {
      return add_mask_blocks(array.source, all, at(plan().from().node_of(array.source)) * block,
                             block);
    }
    xxh64 hash;
    hash.add(std::as_bytes(std::span(all)));
    if (auto const known = std::exchange(part.masks_hash, hash.value())) {
      other_masks_ |= known != part.masks_hash;
      return;
    }
    for (int node = 0; node < part.where.ranks; ++node)
      add_mask_blocks(part.where.part.file_of(node), all, at(node) * block, block);
  }
  //! Stages the mask bits of old rank `owner`'s shard. `masks` holds slots() masks, and in each of
  //! them the shard occupies `words` words from offset `first`.
  void add_mask_blocks(int owner, std::span<mask_word const> masks, std::size_t first,
                       std::size_t words) {
    for (std::size_t slot = 0; slot < at(slots()); ++slot) {
      auto const bits = masks.subspan(slot * (masks.size() / at(slots())) + first, words);
      stray_bits_ |= count_bits(bits) != count_bits(bits, {0, shard_length(owner)});
      plan().for_each_run(route::gathered, owner, rank(), [&](reshard_run const& whole) {
        scatter(route::gathered, whole, [&](reshard_run const& run) {
          staged_.add_mask_bits(slot, run.to, bits.data(), run.from, run.length);
        });
      });
    }
  }

  caller who_;  // who_.rank is the index of this rank's node, not its global rank
  checkpoint_header header_;
  layout const* model_;
  geometry const* to_;
  damping_plan const* damping_;
  std::vector<checkpoint_section> sections_;
  job_geometry new_job_;
  std::optional<tensor_map> map_;
  std::optional<shape_check> shapes_;
  std::vector<int> lost_, heirs_;
  bool interrupted_ = false, in_place_ = false, reads_rates_ = false, reads_history_ = false;
  bool only_flight_ = false;

  // The members below are valid once describe() has seen the first header.
  std::optional<reshard_plan> plan_;
  staged_state<Unused> staged_;
  stored_flight flight_;
  std::vector<std::byte> damping_state_;
  // The FP32 sums of residual pieces that still await a term, keyed by the piece's offset.
  std::map<std::int64_t, std::vector<std::byte>> open_sums_;
  std::vector<known_part> parts_;
  std::vector<old_rank> ranks_;
  int buckets_ = 0, migration_ = 0;
  int first_term_ = -1;  // the first old node whose residual this rank gets
  std::optional<std::int64_t> fewest_calls_;
  bool has_mean_ = false, found_rest_ = false, stray_bits_ = false, other_masks_ = false;
  std::uint64_t masks_hash_ = 0;
};
using checkpoint_loader = basic_checkpoint_loader<>;

}  // namespace scape::detail
