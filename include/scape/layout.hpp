// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One validated description of the flat parameter vector, from which every count follows.

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <numeric>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/base/balance.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/error.hpp>
#include <scape/limits.hpp>
#include <scape/wire.hpp>

namespace scape {

//! How the elements of a span take part in the sync.
enum class span_policy : std::uint8_t {
  sparse,  //!< compete for a place in the mask
  always,  //!< in every mask (the usual choice for 1-D tensors)
  frozen   //!< in no mask: never sent, never changed, its gradient never looked at; padding too
};

//! What the ranks pass to the optimizer for a span, in the place of its gradient.
enum class span_input : std::uint8_t {
  gradient,  //!< The owner applies the update rule to the ranks' mean gradient.
  //! Each rank passes the step of an optimizer of its own, such as Muon, at a learning rate of 1
  //! and without weight decay. The owner subtracts the learning rate times the ranks' mean, and
  //! applies the decay. An update is not damped, clipped, divided by gradient_divisor or counted in
  //! the gradient's norm, but an Inf or a NaN in it skips the step. In the top-k, updates compete
  //! only with each other.
  update
};

//! A tensor, or any other contiguous part of the flat vector, in elements.
struct parameter_span {
  std::string name = {};
  std::int64_t offset = 0;
  std::int64_t length = 0;
  span_policy policy = span_policy::sparse;
  //! Own density in [0, 1]: the span then competes only within itself. Without one, it competes
  //! within the shard at the density of the step.
  std::optional<double> density = std::nullopt;
  int group = 0;          //!< of tensors with a learning rate and weight decay of their own
  float lr_scale = 1;     //!< multiplies the learning rate of the span's group
  float decay_scale = 1;  //!< multiplies its weight decay
  //! For damping: the length of a row of this row-major matrix, which for a linear layer should be
  //! its number of inputs. 1 leaves the span undamped; 0 is no shape.
  std::int64_t columns = 0;
  //! For a stack of matrices, such as experts: the rows of each. 0 makes the span one matrix.
  std::int64_t rows = 0;
  //! The layer computes x W, so each row belongs to an input and `columns` counts the outputs.
  bool transposed = false;
  span_input input = span_input::gradient;
};

namespace detail {

//! Damping takes at most one direction for so many rows and columns. The others give the scale.
inline constexpr std::int64_t rank_per_direction = 4;
inline constexpr std::int64_t most_columns = std::int64_t{1} << 30;

[[nodiscard]] inline bool takes_updates(parameter_span const& span) noexcept {
  return span.policy != span_policy::frozen && span.input == span_input::update;
}

//! Whether damping's passes cover the span, and so apply its weight decay in the rule's place.
[[nodiscard]] inline bool has_matrices(parameter_span const& span) noexcept {
  return span.policy != span_policy::frozen && !takes_updates(span) &&
         span.columns >= rank_per_direction && span.columns <= most_columns;
}

}  // namespace detail

//! Elements [begin, end).
struct index_range {
  std::int64_t begin = 0;
  std::int64_t end = 0;
  [[nodiscard]] constexpr std::int64_t size() const noexcept { return end - begin; }
  bool operator==(index_range const&) const = default;
};

//! Where spans without a density of their own compete.
enum class topk_scope : std::uint8_t { shard, tensor };

struct layout_options {
  //! Equal shards are rounded up to this many elements (the last ones may be shorter or empty).
  std::int64_t alignment = 64;
  //! Shard starts and the total length, P + 1 values from 0 to n, instead of equal shards.
  std::vector<std::int64_t> boundaries = {};
  topk_scope scope = topk_scope::shard;
  //! Cuts the shards so that their messages are equally long at this density, wherever the `always`
  //! spans are. A shard grows by at most an eighth. Not together with `boundaries`.
  std::optional<double> balance = std::nullopt;
  //! Block top-k: 8 or 16 selects runs of so many neighbours, counted from each shard's start. The
  //! elements at a sparse span's ends that fill no block are always sent.
  int block_length = 1;
};

//! How many values every shard sends in one step. Made by layout::plan, reusable as storage.
struct send_plan {
  std::vector<std::int64_t> counts;   //!< values per shard, P of them
  std::vector<std::int64_t> group_k;  //!< values per selection group
  //! The masks of this plan consist of the layout's blocks, and travel with one bit for each.
  bool whole_blocks = false;
  [[nodiscard]] std::int64_t total() const { return std::reduce(counts.begin(), counts.end()); }
};

//! n parameters, P shards and the spans between them.
//!
//! Shard p owns elements [begin(p), begin(p + 1)). In masks every shard starts at a word of its
//! own and takes words_per_shard() words, so a global mask is P equal blocks: bit i of shard p's
//! word w is element begin(p) + 64 w + i. Bits without an element are 0.
class layout {
 public:
  //! Elements of one shard that compete for k places; indices are relative to the shard.
  struct selection_group {
    span_policy policy = span_policy::sparse;
    std::optional<double> density = std::nullopt;
    bool shared = true;  //!< spans without a density of their own join it
    std::int64_t length = 0;
    std::vector<index_range> ranges = {};
    std::vector<index_range> blocks = {};  //!< `ranges` counted in blocks, if these compete
  };

  //! Shard-relative elements of one parameter group; together they cover the shard.
  struct group_range {
    index_range range = {};
    int group = 0;
    bool frozen = false;
    bool matrices = false;  //!< their spans have shapes that damping uses
    bool updates = false;   //!< their spans have span_input::update
  };

  //! One sparse span of n elements.
  SCAPE_NOINLINE layout(std::int64_t n, int shards, layout_options const& options = {})
      : layout(n, shards, {{.name = "parameters", .offset = 0, .length = n}}, options) {}

  //! Spans in ascending order, covering [0, n) without gaps or overlaps. Takes time linear in
  //! spans + shards. Throws argument_error for invalid spans or more than max_shards shards.
  SCAPE_NOINLINE layout(std::int64_t n, int shards, std::vector<parameter_span> spans,
                        layout_options const& options = {})
      : size_(n),
        shards_(shards),
        scope_(options.scope),
        block_length_(options.block_length),
        spans_(std::move(spans)) {
    detail::expect(shards >= 1, "layout",
                   detail::concat({"the number of shards is ", shards, ", expected at least 1"}));
    detail::expect_at_most("layout", "the number of shards", shards, max_shards);
    auto const most = largest / (shards + std::int64_t{1});
    detail::expect(n >= 0 && n <= most, "layout",
                   detail::concat({"the length n is ", n, ", expected 0 to ", most}));
    detail::expect(block_length_ == 1 || block_length_ == 8 || block_length_ == 16, "layout",
                   detail::concat({"block_length is ", block_length_, ", expected 1, 8 or 16"}));
    place_shards(options);
    check_spans();
    if (options.balance) balance_shards(options);
    masks_are_blocks_ = block_length_ > 1 && std::all_of(begins_.begin(), begins_.end(),
                                                         [&](auto b) { return ends_block(b); });
    for (auto const& span : spans_) {
      parameter_groups_ = std::max(parameter_groups_, span.group + 1);
      has_scales_ = has_scales_ || span.lr_scale != 1 || span.decay_scale != 1;
      has_updates_ = has_updates_ || detail::takes_updates(span);
    }
    std::size_t next_span = 0;
    for (int p = 0; p < shards_; ++p) add_shard(p, options.scope, next_span);
    has_frozen_ =
        std::any_of(ranges_.begin(), ranges_.end(), [](auto const& r) { return r.frozen; });
  }

  SCAPE_NOINLINE layout(layout const&) = default;
  SCAPE_NOINLINE layout(layout&&) noexcept = default;
  SCAPE_NOINLINE layout& operator=(layout const&) = default;
  SCAPE_NOINLINE layout& operator=(layout&&) noexcept = default;
  SCAPE_NOINLINE ~layout() = default;

  [[nodiscard]] std::int64_t size() const noexcept { return size_; }
  [[nodiscard]] int shards() const noexcept { return shards_; }
  [[nodiscard]] std::span<parameter_span const> spans() const noexcept { return spans_; }
  [[nodiscard]] topk_scope scope() const noexcept { return scope_; }
  [[nodiscard]] int block_length() const noexcept { return block_length_; }
  //! Whether block top-k's masks can travel with one bit per block: shards, frozen spans and spans
  //! of density 0 all start and end at multiples of block_length().
  [[nodiscard]] bool masks_are_blocks() const noexcept { return masks_are_blocks_; }

  [[nodiscard]] std::int64_t begin(int shard) const noexcept { return begins_[at(shard)]; }
  [[nodiscard]] std::int64_t shard_size(int shard) const noexcept {
    return begins_[at(shard) + 1] - begins_[at(shard)];
  }
  //! Where the shards begin, and n: P + 1 values.
  [[nodiscard]] std::span<std::int64_t const> boundaries() const noexcept { return begins_; }
  //! Length of the longest shard.
  [[nodiscard]] std::int64_t max_shard_size() const noexcept { return max_shard_size_; }
  //! Words of one shard's block in a mask; the same for all shards.
  [[nodiscard]] std::int64_t words_per_shard() const noexcept {
    return scape::mask_words(max_shard_size_);
  }
  //! Words of a global mask.
  [[nodiscard]] std::int64_t mask_words() const noexcept { return shards_ * words_per_shard(); }
  //! Words of a mask of what is trained: none if that is everything.
  [[nodiscard]] std::int64_t trained_words() const noexcept {
    return has_frozen_ ? mask_words() : 0;
  }

  [[nodiscard]] std::span<selection_group const> groups(int shard) const noexcept {
    return std::span(groups_).subspan(first_group_[at(shard)],
                                      first_group_[at(shard) + 1] - first_group_[at(shard)]);
  }
  //! Index in send_plan::group_k of the shard's first group.
  [[nodiscard]] std::size_t first_group(int shard) const noexcept {
    return first_group_[at(shard)];
  }
  //! Parameter groups, numbered from 0.
  [[nodiscard]] int parameter_groups() const noexcept { return parameter_groups_; }
  [[nodiscard]] std::span<group_range const> group_ranges(int shard) const noexcept {
    return std::span(ranges_).subspan(first_range_[at(shard)],
                                      first_range_[at(shard) + 1] - first_range_[at(shard)]);
  }
  //! Whether any span has an lr_scale or a decay_scale other than 1.
  [[nodiscard]] bool has_scales() const noexcept { return has_scales_; }
  //! Whether any span that is not frozen has span_input::update.
  [[nodiscard]] bool has_updates() const noexcept { return has_updates_; }

  //! k of one group of `length` elements: the nearest integer to density * length, at least 1 if
  //! both are positive (so that nothing waits for ever), at most length.
  [[nodiscard]] static std::int64_t k_of(double density, std::int64_t length) noexcept {
    if (density <= 0 || length == 0) return 0;
    auto const k = std::llround(density * static_cast<double>(length));
    return std::clamp<std::int64_t>(k, 1, length);
  }

  //! Counts of a step at `density`, every density (own ones too) raised to `exponent`: 1 is the
  //! density itself and 0 is dense, with a geometric ramp between. Allocates only if `plan` is new.
  SCAPE_NOINLINE void plan(double density, double exponent, send_plan& plan) const {
    detail::expect(density >= 0 && density <= 1, "layout::plan", "density is outside [0, 1]");
    detail::expect(exponent >= 0 && exponent <= 1, "layout::plan", "exponent is outside [0, 1]");
    auto const effective = [exponent](double d) {
      return exponent == 1 ? d : std::pow(d, exponent);
    };
    assign(plan.counts, at(shards_), 0);
    assign(plan.group_k, groups_.size(), 0);
    plan.whole_blocks = masks_are_blocks_;
    for (int p = 0; p < shards_; ++p) {
      for (auto g = first_group_[at(p)]; g != first_group_[at(p) + 1]; ++g) {
        auto const& group = groups_[g];
        auto const d =
            group.policy == span_policy::always ? 1.0 : effective(group.density.value_or(density));
        auto const unit = group.blocks.empty() ? 1 : block_length_;
        plan.group_k[g] = k_of(d, group.length / unit) * unit;
        plan.counts[at(p)] += plan.group_k[g];
      }
    }
  }
  [[nodiscard]] send_plan plan(double density, double exponent = 1) const {
    send_plan result;
    plan(density, exponent, result);
    return result;
  }

  //! A hash of the shards, the tensors, and the selection groups with their own densities.
  [[nodiscard]] std::uint64_t fingerprint() const noexcept {
    detail::xxh64 hash;
    auto const mix = [&hash](std::uint64_t value) { hash.add(value); };
    for (auto const& span : spans_) {
      hash.add(std::as_bytes(std::span(span.name)));
      mix(static_cast<std::uint64_t>(span.length));
      mix(static_cast<std::uint64_t>(span.group));
      if (span.columns != 0) mix(static_cast<std::uint64_t>(span.columns));
      if (span.rows != 0) mix(static_cast<std::uint64_t>(span.rows));
      if (span.transposed) mix(~std::uint64_t{0});
      if (detail::takes_updates(span)) mix(~std::uint64_t{1});
      if (has_scales_) {
        mix(std::bit_cast<std::uint32_t>(span.lr_scale));
        mix(std::bit_cast<std::uint32_t>(span.decay_scale));
      }
    }
    if (block_length_ > 1) mix(static_cast<std::uint64_t>(block_length_));
    for (auto const b : begins_) mix(static_cast<std::uint64_t>(b));
    for (auto const& group : groups_) {
      mix(static_cast<std::uint64_t>(group.policy));
      mix(std::bit_cast<std::uint64_t>(group.density.value_or(-1.0)));
      for (auto const& r : group.ranges) {
        mix(static_cast<std::uint64_t>(r.begin));
        mix(static_cast<std::uint64_t>(r.end));
      }
    }
    return hash.value();
  }

 private:
  //! Keeps shards * shard length within 64 bits.
  static constexpr auto largest = std::numeric_limits<std::int64_t>::max() / 2;
  static constexpr auto longest_shard = (std::int64_t{1} << 33) - 1;  // for top-k

  static std::size_t at(int shard) noexcept { return static_cast<std::size_t>(shard); }
  SCAPE_NOINLINE static void assign(std::vector<std::int64_t>& to, std::size_t n,
                                    std::int64_t value) {
    to.resize(n);
    std::ranges::fill(to, value);
  }

  void place_shards(layout_options const& options) {
    if (options.boundaries.empty()) {
      detail::expect(options.alignment >= 1 && options.alignment <= largest / (shards_ + 1),
                     "layout",
                     detail::concat({"alignment is ", options.alignment,
                                     ", expected at least 1 and not more than a shard can hold"}));
      auto const share = size_ / shards_ + (size_ % shards_ != 0 ? 1 : 0);
      auto const length = (share + options.alignment - 1) / options.alignment * options.alignment;
      for (int p = 0; p <= shards_; ++p) begins_.push_back(std::min(p * length, size_));
    } else {
      detail::expect_equal("layout", "the number of boundaries",
                           static_cast<std::int64_t>(options.boundaries.size()), shards_ + 1,
                           "give P + 1 values from 0 to n");
      detail::expect_equal("layout", "the first boundary", options.boundaries.front(), 0);
      detail::expect_equal("layout", "the last boundary", options.boundaries.back(), size_);
      detail::expect(std::is_sorted(options.boundaries.begin(), options.boundaries.end()), "layout",
                     "the boundaries are not ascending");
      begins_ = options.boundaries;
    }
    for (int p = 0; p < shards_; ++p) max_shard_size_ = std::max(max_shard_size_, shard_size(p));
    detail::expect(max_shard_size_ <= longest_shard, "layout",
                   detail::concat({"the longest shard has ", max_shard_size_, " elements, at most ",
                                   longest_shard, " are possible"}));
  }

  //! Replaces equal shards.
  SCAPE_COLD void balance_shards(layout_options const& options) {
    auto const density = options.balance.value_or(1);
    detail::expect(detail::is_finite(density) && density >= 0 && density <= 1, "layout",
                   detail::concat({"balance is ", std::to_string(density),
                                   ", expected a density from 0 to 1"}));
    detail::expect(options.boundaries.empty(), "layout", "give balance or boundaries, not both");
    std::vector<detail::cost_run> runs(spans_.size());
    for (std::size_t i = 0; auto const& s : spans_) {
      auto const fixed = s.policy == span_policy::always ? 1.0 : 0.0;
      auto const sent = s.policy == span_policy::sparse ? s.density.value_or(density) : fixed;
      runs[i++] = {s.offset + s.length, detail::element_cost(sent)};
    }
    if (runs.empty()) return;
    auto const longest = std::min(max_shard_size_ + max_shard_size_ / 8, longest_shard);
    begins_ = detail::balanced_boundaries(runs, shards_, options.alignment, longest);
    max_shard_size_ = 0;
    for (int p = 0; p < shards_; ++p) max_shard_size_ = std::max(max_shard_size_, shard_size(p));
  }

  [[nodiscard]] bool ends_block(std::int64_t offset) const noexcept {
    return offset % block_length_ == 0 || offset == size_;
  }

  void check_spans() const {
    std::int64_t next = 0;
    for (auto const& s : spans_) {
      auto const name = detail::concat({"span '", s.name, "'"});
      detail::expect_equal("layout", detail::concat({"the offset of ", name}), s.offset, next,
                           "spans are ascending and cover [0, n) without gaps or overlaps");
      detail::expect(s.length >= 0 && s.length <= size_ - next, "layout",
                     detail::concat({name, " has length ", s.length, ", ", size_ - next,
                                     " elements are left of n = ", size_}));
      detail::expect(
          s.group >= 0 && s.group < most_groups, "layout",
          detail::concat({name, " has group ", s.group, ", expected 0 to ", most_groups - 1}));
      detail::expect(!s.density || (*s.density >= 0 && *s.density <= 1), "layout",
                     [&] { return name + " has a density outside [0, 1]"; });
      detail::expect(detail::is_finite(s.lr_scale) && detail::is_finite(s.decay_scale), "layout",
                     [&] { return name + " has a scale that is not finite"; });
      detail::expect(s.input <= span_input::update, "layout",
                     [&] { return name + " has an input that is no span_input"; });
      next += s.length;
    }
    detail::expect_equal("layout", "the end of the last span", next, size_, "spans cover [0, n)");
  }

  //! `next` is the first span that reaches beyond the shards added so far.
  void add_shard(int p, topk_scope scope, std::size_t& next) {
    std::optional<std::size_t> shared_sparse, shared_updates, shared_always;
    auto const end = begin(p + 1);
    for (; next < spans_.size(); ++next) {
      auto const& s = spans_[next];
      index_range const range{std::max(s.offset, begin(p)) - begin(p),
                              std::min(s.offset + s.length, end) - begin(p)};
      if (range.size() > 0) {
        bool const frozen = s.policy == span_policy::frozen;
        bool const updates = detail::takes_updates(s);
        add_group_range(first_range_.back(),
                        {range, s.group, frozen, detail::has_matrices(s), updates});
        auto& competing = updates ? shared_updates : shared_sparse;
        auto& shared = s.policy == span_policy::always ? shared_always : competing;
        if (frozen || (s.policy == span_policy::sparse && s.density == 0.0)) {
          masks_are_blocks_ &= ends_block(s.offset) && ends_block(s.offset + s.length);
          if (!frozen) add_range(shared, s, scope, range);
        } else if (s.policy == span_policy::sparse && block_length_ > 1) {
          add_blocks(shared, shared_always, s, range);
        } else {
          add_range(shared, s, scope, range);
        }
      }
      if (s.offset + s.length > end) break;
    }
    first_group_.push_back(groups_.size());
    first_range_.push_back(ranges_.size());
  }

  void add_group_range(std::size_t first, group_range next) {
    if (ranges_.size() > first && ranges_.back().group == next.group &&
        ranges_.back().frozen == next.frozen && ranges_.back().matrices == next.matrices &&
        ranges_.back().updates == next.updates) {
      ranges_.back().range.end = next.range.end;
    } else {
      ranges_.push_back(next);
    }
  }

  //! The whole blocks of a sparse span's range compete, and its ragged ends are always sent.
  SCAPE_COLD void add_blocks(std::optional<std::size_t>& shared, std::optional<std::size_t>& always,
                             parameter_span const& s, index_range range) {
    index_range const blocks{(range.begin + block_length_ - 1) / block_length_,
                             range.end / block_length_};
    auto const add_always = [&](index_range part) {
      if (part.size() > 0) add_range(always, {.policy = span_policy::always}, scope_, part);
    };
    if (blocks.size() <= 0) return add_always(range);
    index_range const whole{blocks.begin * block_length_, blocks.end * block_length_};
    add_always({range.begin, whole.begin});
    append(add_range(shared, s, scope_, whole).blocks, blocks);
    add_always({whole.end, range.end});
  }

  SCAPE_NOINLINE static void append(std::vector<index_range>& ranges, index_range next) {
    if (!ranges.empty() && ranges.back().end == next.begin) {
      ranges.back().end = next.end;
    } else {
      ranges.push_back(next);
    }
  }

  //! `shared` is the index of this shard's shared group of the span's policy, once there is one.
  SCAPE_NOINLINE selection_group& add_range(std::optional<std::size_t>& shared,
                                            parameter_span const& s, topk_scope scope,
                                            index_range range) {
    bool const alone =
        s.policy == span_policy::sparse && (s.density || scope == topk_scope::tensor);
    if (alone || !shared) {
      if (!alone) shared = groups_.size();
      groups_.push_back(
          {.policy = s.policy, .density = alone ? s.density : std::nullopt, .shared = !alone});
    }
    auto* const group = alone ? &groups_.back() : &groups_[*shared];
    append(group->ranges, range);
    group->length += range.size();
    return *group;
  }

  static constexpr int most_groups = 1 << 20;
  std::int64_t size_;
  int shards_;
  topk_scope scope_;
  int block_length_;
  bool masks_are_blocks_ = false;
  std::int64_t max_shard_size_ = 0;
  std::vector<parameter_span> spans_;
  std::vector<std::int64_t> begins_;
  std::vector<selection_group> groups_;
  std::vector<std::size_t> first_group_ = {0};
  std::vector<group_range> ranges_;
  std::vector<std::size_t> first_range_ = {0};
  bool has_frozen_ = false;
  bool has_scales_ = false;
  bool has_updates_ = false;
  int parameter_groups_ = 1;
};

}  // namespace scape
