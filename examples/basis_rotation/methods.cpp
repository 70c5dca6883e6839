// SPDX-License-Identifier: Apache-2.0
#include "basis_rotation/methods.hpp"

#include <algorithm>
#include <memory>
#include <scape/optim/rotated_adam.hpp>
#include <span>
#include <stdexcept>
#include <string>

#include "basis_rotation/muon.hpp"
#include "basis_rotation/nadam.hpp"

namespace basis_rotation {
namespace {

class rotated_adam_step final : public rotating_step {
 public:
  rotated_adam_step(support::tensor const& t, scape::rotated_adam_options const& options)
      : adam_(t.rows, t.columns, options) {}

  void step(std::span<float> weights, std::span<float const> gradient, float lr) override {
    adam_.step(weights, gradient, lr);
  }
  void step_compressed(std::span<float> weights, std::span<float const> gradient,
                       std::span<float const> sample, float lr) override {
    adam_.step(weights, gradient, adam_.rotates() ? sample : gradient, lr);
  }
  [[nodiscard]] std::int64_t refreshes() const override { return adam_.refreshes(); }
  void save_state(std::ostream& out) const override { adam_.save(out); }
  void load_state(std::istream& in) override { adam_.load(in); }
  [[nodiscard]] std::span<float const> first_moment() const override {
    return adam_.first_moment();
  }
  void rotate(std::span<float> values) override { adam_.rotate(values, values); }
  void rotate_back(std::span<float> values) override { adam_.rotate_back(values, values); }

 private:
  scape::rotated_adam adam_;
};

}  // namespace

method const& method_named(std::string_view name) {
  auto const* const found = std::ranges::find(methods, name, &method::name);
  if (found == methods.end()) throw std::invalid_argument("no method " + std::string(name));
  return *found;
}

matrix_step_pointer make_step(method const& how, support::tensor const& tensor,
                              step_options const& options) {
  if (how.kind == algorithm::nadam) {
    return std::make_unique<nadam>(tensor.length(), 0.99F, options.beta2);
  }
  if (how.kind == algorithm::muon && is_rotated(tensor)) {
    return make_muon(tensor.rows, tensor.columns, options.beta1);
  }
  scape::rotated_adam_options adam{.source = how.source,
                                   .geometry = how.geometry,
                                   .refresh_interval = options.refresh_interval,
                                   .beta1 = options.beta1,
                                   .beta2 = options.beta2,
                                   .refresh = scape::refresh_order::before_update};
  if (how.kind != algorithm::rotated_adam || !is_rotated(tensor)) adam.dimension_limit = 0;
  return make_rotated_adam(tensor, adam);
}

matrix_step_pointer make_muon(std::int64_t rows, std::int64_t columns, float momentum) {
  return std::make_unique<muon>(rows, columns, momentum);
}

std::unique_ptr<rotating_step> make_rotated_adam(support::tensor const& tensor,
                                                 scape::rotated_adam_options const& options) {
  return std::make_unique<rotated_adam_step>(tensor, options);
}

}  // namespace basis_rotation
