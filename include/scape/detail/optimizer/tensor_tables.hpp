// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns the weights and the gradient that a caller passes, flat or as a table of tensors, into
//! what the passes take.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <ranges>
#include <span>
#include <string>
#include <type_traits>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/layout.hpp>
#include <scape/span.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <class R>
using tensor_of = std::remove_reference_t<std::ranges::range_reference_t<R&>>;

//! A range of tensors, each of which is a real_range. It must yield references or views, so that
//! the tensors' memory stays valid after the iteration.
template <class R>
concept tensor_range =
    !real_range<R> && std::ranges::forward_range<R&> && real_range<tensor_of<R>> &&
    (std::is_lvalue_reference_v<std::ranges::range_reference_t<R&>> || foreign_span<tensor_of<R>>);

template <class R>
concept weights_range = real_range<R> || tensor_range<R>;

//! A validated table of tensors. The step uses it as it uses the std::span of a flat vector.
template <class T>
struct tensor_list {
  using value_type = std::remove_const_t<T>;
  //! Two views of the same tensors. Their lookup tables are in the context's memory, for kernels,
  //! and in host memory, for host code.
  tensor_view<T> in_context, on_host;
  std::size_t elements;

  [[nodiscard]] tensor_view<T> data() const noexcept { return in_context; }
  [[nodiscard]] std::size_t size() const noexcept { return elements; }
};

//! Returns a view of the vector whose contiguous runs host code can list with for_each_run().
template <class T>
[[nodiscard]] T* runs_of(std::span<T> flat) noexcept {
  return flat.data();
}
template <class T>
[[nodiscard]] tensor_view<T> runs_of(tensor_list<T> const& list) noexcept {
  return list.on_host;
}

//! Keeps the tables of addresses of the weight and gradient tensors. It allocates host memory only
//! for the first table. On CUDA it mirrors the tables in the optimizer's storage, with one launch
//! per 480 tensors whenever the addresses change, or on every call once a graph has been captured.
template <class Context>
class tensor_tables {
 public:
  static void add_storage(workspace_size& size, layout const& l) {
    size.add<std::int64_t>(on_host ? 0 : index_length(l));
    size.add<void*>(on_host ? 0 : 2 * std::ssize(l.spans()));
  }
  //! `l` must outlive this object.
  tensor_tables(layout const& l, arena& memory)
      : layout_(&l),
        stored_index_(memory.take<std::int64_t>(on_host ? 0 : index_length(l))),
        stored_addresses_(memory.take<void*>(on_host ? 0 : 2 * std::ssize(l.spans()))) {}

  //! weights() and gradient() convert the caller's argument for the step. A flat vector becomes a
  //! std::span, whose length the caller must check. A table of tensors becomes a tensor_list, which
  //! is valid until the same function is called again. An invalid table throws argument_error.
  template <bool Writes = true, class R>
  [[nodiscard]] auto weights(caller op, Context const& ctx, R& values) {
    return bind<Writes>(op, ctx, role::weights, values);
  }
  template <class R>
  [[nodiscard]] auto gradient(caller op, Context const& ctx, R const& values) {
    return bind<false>(op, ctx, role::gradient, values);
  }

 private:
  static constexpr bool on_host = std::same_as<Context, host_context>;
  enum class role : std::uint8_t { weights, gradient };

  struct table {
    std::vector<void*> addresses;
    std::size_t element_bytes = 0;
    bool stored = false;  //!< Whether the copy in device memory is up to date.
  };

  //! Returns log2 of the block length of the index that maps elements to tensors. It is chosen so
  //! that there are at most four times as many blocks as tensors.
  [[nodiscard]] static int shift_of(layout const& l) noexcept {
    int shift = 0;
    while (l.size() >> shift > 4 * std::ssize(l.spans())) ++shift;
    return shift;
  }
  [[nodiscard]] static std::int64_t index_length(layout const& l) noexcept {
    return std::ssize(l.spans()) + 1 + (l.size() >> shift_of(l)) + 2;
  }

  template <bool Writes, class R>
  static auto reals(R& values) {
    if constexpr (Writes) {
      return written_reals<Context>(values);
    } else {
      return read_reals<Context>(values);
    }
  }

  template <bool Writes, class R>
  auto bind(caller op, Context const& ctx, role what, R& values) {
    if constexpr (tensor_range<R>) {
      using element = typename decltype(reals<Writes>(std::declval<tensor_of<R>&>()))::element_type;
      if (index_.empty()) make_index();
      expect_equal(
          op,
          what == role::weights ? "the number of weight tensors" : "the number of gradient tensors",
          std::ranges::distance(values), std::ssize(given_),
          "pass one for each span of the layout");
      std::size_t t = 0;
      for (auto&& tensor : values) {
        auto const given = reals<Writes>(tensor);
        expect_length(op, what, t, std::ssize(given));
        given_[t++] =
            given.empty() ? nullptr : const_cast<std::remove_const_t<element>*>(given.data());
      }
      auto const [in_context, host, n] = adopt(op, ctx, what, sizeof(element));
      return tensor_list<element>{
          {in_context.index, in_context.tensors}, {host.index, host.tensors}, n};
    } else {
      return reals<Writes>(values);
    }
  }

  SCAPE_COLD void make_index() {
    auto const spans = layout_->spans();
    for (auto* const addresses : {&given_, &weights_.addresses, &gradient_.addresses})
      addresses->resize(spans.size());
    by_address_.reserve(spans.size());
    shift_ = shift_of(*layout_);
    index_.reserve(at(index_length(*layout_)));
    for (auto const& span : spans) index_.push_back(span.offset);
    index_.push_back(layout_->size());
    std::size_t t = 0;
    for (std::int64_t block = 0; block <= (layout_->size() >> shift_) + 1; ++block) {
      while (t + 1 < spans.size() && spans[t + 1].offset <= block << shift_) ++t;
      index_.push_back(static_cast<std::int64_t>(t));
    }
  }

  [[nodiscard]] std::string name_of(std::size_t t) const {
    return "tensor " + std::to_string(t) + " ('" + layout_->spans()[t].name + "')";
  }
  void expect_length(caller op, role what, std::size_t t, std::int64_t length) const {
    auto const& span = layout_->spans()[t];
    bool const optional = what == role::gradient || span.policy == span_policy::frozen;
    expect(length == span.length || (optional && length == 0), op, [&] {
      return name_of(t) + " of the " + (what == role::weights ? "weights" : "gradient") + " has " +
             std::to_string(length) + " elements, expected " + std::to_string(span.length) +
             (optional ? " or none" : "");
    });
  }
  //! Throws argument_error if two trained weight tensors overlap in memory, because the shared
  //! elements would get two conflicting updates.
  void expect_disjoint_weights(caller op, std::size_t element_bytes) {
    auto const spans = layout_->spans();
    auto const begin = [&](std::size_t t) { return reinterpret_cast<std::uintptr_t>(given_[t]); };
    by_address_.clear();
    for (std::size_t t = 0; t < spans.size(); ++t) {
      if (given_[t] != nullptr && spans[t].policy != span_policy::frozen) by_address_.push_back(t);
    }
    std::ranges::sort(by_address_, {}, begin);
    for (std::size_t i = 1; i < by_address_.size(); ++i) {
      auto const a = by_address_[i - 1], b = by_address_[i];
      auto const bytes = at(spans[a].length) * element_bytes;
      expect(begin(a) + bytes <= begin(b), op, [&] {
        return name_of(std::min(a, b)) + " and " + name_of(std::max(a, b)) +
               " of the weights overlap; give a tied weight one span, and sum its gradients";
      });
    }
  }

  //! Stores the addresses in given_ as the table of the weights or of the gradient, and returns an
  //! untyped view of that table.
  tensor_list<std::byte> adopt(caller op, [[maybe_unused]] Context const& ctx, role what,
                               std::size_t element_bytes) {
    auto& own = what == role::weights ? weights_ : gradient_;
    if (own.addresses != given_ || own.element_bytes != element_bytes) {
      if (what == role::weights) expect_disjoint_weights(op, element_bytes);
      std::ranges::copy(given_, own.addresses.begin());
      own.element_bytes = element_bytes;
      own.stored = false;
    }
    auto const index_at = [&](std::int64_t const* first) {
      return tensor_index{first, first + given_.size() + 1, shift_};
    };
    tensor_view<std::byte> const host{index_at(index_.data()), own.addresses.data()};
    if constexpr (on_host) {
      return {host, host, at(layout_->size())};
    } else {
      // A captured write runs only when its graph is launched, and again on every launch. So after
      // a capture the table in device memory is unknown, and every call rewrites it.
      bool const capturing = runtime<Context>::is_capturing(op, ctx);
      was_captured_ = was_captured_ || capturing;
      if (!index_stored_) runtime<Context>::write(op, ctx, stored_index_.data(), index_);
      index_stored_ = index_stored_ || !capturing;
      auto* const stored = stored_addresses_.data() + (what == role::weights ? 0 : given_.size());
      if (!own.stored || was_captured_) runtime<Context>::write(op, ctx, stored, own.addresses);
      own.stored = true;
      return {{index_at(stored_index_.data()), stored}, host, at(layout_->size())};
    }
  }

  layout const* layout_;
  std::span<std::int64_t> stored_index_;
  // The weights' addresses and then the gradients', in device memory.
  std::span<void*> stored_addresses_;
  // The array tensor_index::begins, followed by tensor_index::of_block.
  std::vector<std::int64_t> index_;
  int shift_ = 0;
  bool index_stored_ = false, was_captured_ = false;
  table weights_, gradient_;
  std::vector<void*> given_;
  std::vector<std::size_t> by_address_;
};

}  // namespace scape::detail
