// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Notices a tensor that is loaded into another shape of equal length. A file's header has only
//! lengths, but its damping section also has the row length of every matrix.
//!
//! A reshape may be intended, so it gives a warning. One kind is refused without allow_reshape:
//! swapped rows and columns mostly mean that the model's memory order has changed, and then the
//! loaded weights are scrambled.

#include <algorithm>
#include <cstdint>
#include <string>

#include <scape/detail/arithmetic/damped_matrix.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

class shape_check {
 public:
  [[nodiscard]] static bool applies_to(layout const& model) noexcept {
    return std::ranges::any_of(model.spans(), has_shape);
  }
  //! `model` must outlive this object.
  shape_check(layout const& model, bool refuses_swaps) noexcept
      : model_(&model), refuses_swaps_(refuses_swaps) {}

  //! Compares a stored matrix with the model's tensor in its place. Its old optimizer's vector was
  //! the concatenation of the model's `runs`. A refusal is an argument_error, because a
  //! checkpoint_error would make a checkpoint_directory fall back to an older checkpoint.
  SCAPE_COLD void compare(caller who, damped_matrix const& stored, run_list const& runs,
                          bool may_refuse) {
    auto const* const span = span_at(stored.begin, runs);
    auto const columns = stored.transposed != 0 ? stored.rows : stored.columns;
    auto const length = stored.rows * stored.columns;
    if (span == nullptr || !has_shape(*span) || columns == span->columns) return;
    // A single row may be the part of a longer one that a node part has cut off.
    if (length <= columns && length != span->length) return;
    auto const change =
        concat({span->name.empty() ? concat({"the tensor at offset ", span->offset})
                                   : concat({"tensor '", span->name, "'"}),
                " was saved with ", span->length / columns, " rows and ", columns,
                " columns, and now has ", span->length / span->columns, " rows and ", span->columns,
                " columns. Its elements keep their order in memory, and are not transposed"});
    expect(!(refuses_swaps_ && may_refuse && span->length / columns == span->columns), who,
           change + "; set allow_reshape if that is intended");
    if (warning_.empty()) warning_ = change;
  }
  //! Describes the first tensor whose shape has changed, or is empty.
  [[nodiscard]] std::string const& warning() const noexcept { return warning_; }

 private:
  static bool has_shape(parameter_span const& span) noexcept { return span.columns > 1; }

  //! Returns null if `element` is beyond the runs, as in a crafted file.
  [[nodiscard]] parameter_span const* span_at(std::int64_t element,
                                              run_list const& runs) const noexcept {
    for (auto const& run : runs) {
      if (element < run.size()) {
        auto const spans = model_->spans();
        auto const found = std::ranges::partition_point(
            spans, [&](auto const& s) { return s.offset + s.length <= run.begin + element; });
        return found == spans.end() ? nullptr : &*found;
      }
      element -= run.size();
    }
    return nullptr;
  }

  layout const* model_;
  bool refuses_swaps_;
  std::string warning_;
};

}  // namespace scape::detail
