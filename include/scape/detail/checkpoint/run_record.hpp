// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The records that say from which checkpoint each run went on. A run lasts from a load, or a first
//! save, until the ranks stop, change or go back. Its record is the name of an empty file.

#include <algorithm>
#include <charconv>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <system_error>
#include <utility>

#include <scape/checkpoint_set.hpp>

namespace scape::detail {

inline constexpr std::int64_t any_checkpoint_step = std::numeric_limits<std::int64_t>::max();
inline constexpr std::int64_t most_checkpoint_runs = std::int64_t{1} << 53;

//! This is a run's number and its random id.
using run_key = std::pair<std::int64_t, std::uint32_t>;

[[nodiscard]] inline run_key run_of(checkpoint_set const& set) noexcept {
  return {set.run, set.id};
}

struct run_record {
  std::int64_t number = 0;  //!< 0 means that there is no run
  std::uint32_t id = 0;
  std::int64_t rollbacks = 0;  //!< how often the training had gone back when the run began
  checkpoint_set parent = {};  //!< the run continues this run and step, unless `ranks` is 0

  [[nodiscard]] run_key key() const noexcept { return {number, id}; }
  [[nodiscard]] bool owns(checkpoint_set const& set) const noexcept {
    return number > 0 && run_of(set) == key();
  }
};

using run_records = std::map<run_key, run_record>;

[[nodiscard]] inline std::int64_t most_rollbacks(run_records const& records) noexcept {
  std::int64_t most = 0;
  for (auto const& [key, run] : records) most = std::max(most, run.rollbacks);
  return most;
}

//! Removes `prefix` and the number after it from `rest`. Returns false if either is missing.
template <class Number>
[[nodiscard]] bool take_number(std::string_view& rest, std::string_view prefix, Number& number) {
  if (!rest.starts_with(prefix)) return false;
  rest.remove_prefix(prefix.size());
  auto const [end, error] = std::from_chars(rest.data(), rest.data() + rest.size(), number);
  rest.remove_prefix(static_cast<std::size_t>(end - rest.data()));
  return error == std::errc();
}

[[nodiscard]] inline std::string run_record_name(run_record const& run) {
  using std::to_string;
  auto name = "run-" + to_string(run.number) + "-" + to_string(run.id) + ".rollbacks-" +
              to_string(run.rollbacks);
  if (run.parent.ranks == 0) return name;
  return name + ".after-run-" + to_string(run.parent.run) + "-" + to_string(run.parent.id) +
         ".step-" + to_string(run.parent.step);
}

//! This is the inverse of run_record_name(). It returns nothing for any other name.
[[nodiscard]] inline std::optional<run_record> parse_run_record(std::string_view name) {
  auto rest = name;
  run_record run;
  auto& parent = run.parent;
  if (!take_number(rest, "run-", run.number) || !take_number(rest, "-", run.id) ||
      !take_number(rest, ".rollbacks-", run.rollbacks))
    return std::nullopt;
  if (take_number(rest, ".after-run-", parent.run) && take_number(rest, "-", parent.id) &&
      take_number(rest, ".step-", parent.step))
    parent.ranks = 1;
  bool const valid = parent.run >= 0 && parent.run < run.number && parent.step >= 0 &&
                     run.number <= most_checkpoint_runs && run.rollbacks >= 0 &&
                     run.rollbacks <= run.number && name == run_record_name(run);
  return valid ? std::optional(run) : std::nullopt;
}

//! A run's own checkpoints, and those of the earlier runs that have led to it.
class run_history {
 public:
  run_history(run_records const& records, run_record const& run) {
    auto last = any_checkpoint_step;
    last_steps_[run.key()] = last;
    for (auto const* each = &run; each != nullptr;) {
      rollbacks_ = std::max(rollbacks_, each->rollbacks);
      auto const& parent = each->parent;
      if (parent.ranks == 0 || parent.run >= each->number) break;
      last_steps_[run_of(parent)] = last = std::min(last, parent.step);
      auto const found = records.find(run_of(parent));
      each = found == records.end() ? nullptr : &found->second;
    }
  }

  [[nodiscard]] bool contains(checkpoint_set const& set) const {
    auto const found = last_steps_.find(run_of(set));
    return found != last_steps_.end() && set.step <= found->second;
  }
  //! Returns whether the history includes any step of `run`.
  [[nodiscard]] bool passes_through(run_key const& run) const { return last_steps_.contains(run); }
  [[nodiscard]] std::int64_t rollbacks() const noexcept { return rollbacks_; }

 private:
  std::map<run_key, std::int64_t> last_steps_;
  std::int64_t rollbacks_ = 0;
};

//! Returns the number of rollbacks that `set` has outlasted: the highest count of a run that it
//! belongs to or leads to. A run without a record is taken to follow those with lower numbers.
[[nodiscard]] inline std::int64_t rollbacks_of(run_records const& records,
                                               checkpoint_set const& set) {
  auto const own = records.find(run_of(set));
  bool const is_recorded = own != records.end();
  std::int64_t most = is_recorded ? run_history(records, own->second).rollbacks() : 0;
  for (auto const& [key, run] : records) {
    if (run.rollbacks <= most) continue;
    if ((!is_recorded && run.number < set.run) || run_history(records, run).contains(set))
      most = run.rollbacks;
  }
  return most;
}

}  // namespace scape::detail
