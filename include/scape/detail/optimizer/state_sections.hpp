// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Describes an optimizer's state as a checkpoint's header and sections, without waiting or
//! copying.

#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Returns the rule's name as a checkpoint has it. The name also identifies the spans that take
//! updates, since their state means something else. A binding compares those itself.
template <communicator C>
[[nodiscard]] std::string stored_rule(optimizer_state<C> const& s) {
  std::int64_t count = 0;
  xxh64 which;
  for (std::int64_t index = 0; auto const& span : s.model().spans()) {
    if (span.input == span_input::update) {
      ++count;
      which.add(static_cast<std::uint64_t>(index));
    }
    ++index;
  }
  if (count == 0 || !s.binding.audits) return std::string(s.config.rule);
  return concat({s.config.rule, " with span_input::update in ", count, " spans (hash ",
                 static_cast<std::int64_t>(which.value() >> 32), ")"});
}

//! Returns the state's arrays as checkpoint sections. The step counters belong to the header.
template <communicator C>
[[nodiscard]] std::vector<checkpoint_section> sections_of(optimizer_state<C> const& s) {
  using enum spread;
  auto const& a = s.arrays;
  std::vector<checkpoint_section> result;
  a.residual.visit([&](auto* values) {
    result = {{residual_section, summed, std::span(values, at(s.layout.size()))},
              {"first moment", sharded, a.m},
              {"age", sharded, a.age},
              {masks_section, masks, s.masks.ring().masks()}};
  });
  // Test the config and not the arrays' sizes, because an empty shard needs these sections too.
  if (s.config.keeps_second_moment) result.emplace_back(second_moment_section, sharded, a.v);
  if (s.config.keeps_weights()) result.emplace_back(rest_section, sharded, a.rest).required = false;
  for (auto& section : result) section.copy = optimizer_state<C>::runtime::copy;
  return result;
}

//! Returns the state's sections, and a header with the given step counts. The caller adds any
//! pending weight update.
template <communicator C>
[[nodiscard]] state_view view_at(optimizer_state<C> const& s, std::int64_t steps,
                                 std::int64_t skipped) {
  auto const& o = s.config.options;
  stored_header header{.flags = {.warms_up = o.damping > 0 && o.ramp_steps > 0},
                       .rank = s.who().rank,
                       .lag = o.lag,
                       .step = steps,
                       .skipped = skipped,
                       .boundaries = s.where.boundaries,
                       .beta1 = o.beta1,
                       .ranks = s.who().size,
                       .rule = stored_rule(s)};
  for (auto const& tensor : s.layout.spans()) {
    header.names.push_back(tensor.name);
    header.lengths.push_back(tensor.length);
  }
  auto sections = sections_of(s);
  if (s.loaded.whole_master_weights) sections.back().name = master_section;
  if (s.damping) {
    auto& bases = sections.emplace_back(damping_section, spread::bases, s.damping->state());
    bases.element = sizeof(float);
    bases.copy = optimizer_state<C>::runtime::copy;
  }
  if (auto const rates = s.rates.values(); s.binding.audits && !rates.empty()) {
    // A section has writable bytes because loading uses it too, but a view is only read.
    sections.emplace_back(rates_section, spread::bases,
                          std::span(const_cast<float*>(rates.data()), rates.size()));
  }
  if (auto const groups = s.jumps.values(); s.binding.audits && !groups.empty()) {
    std::span const writable(const_cast<rate_history*>(groups.data()), groups.size());
    sections.emplace_back(history_section, spread::bases, writable).element = sizeof(float);
  }
  return {s.where.part, std::move(header), std::move(sections)};
}

}  // namespace scape::detail
