// SPDX-License-Identifier: Apache-2.0

//! @file
//! The matrix steps of the example basis_rotation.

#include <doctest/doctest.h>

#include <array>
#include <cmath>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "basis_rotation/methods.hpp"
#include "basis_rotation/nadam.hpp"

using namespace basis_rotation;

// From torch 2.16, which iterates in bfloat16:
//     torch.optim.Muon([w], lr=0.1, weight_decay=0, momentum=0.9, adjust_lr_fn="match_rms_adamw")
TEST_CASE("Muon is that of PyTorch, for wide and for tall matrices") {
  std::array const gradients{std::array{1.0F, -2.0F, 0.5F, 3.0F, -1.0F, 0.25F},
                             std::array{-1.0F, 0.5F, 2.0F, 1.0F, 4.0F, -3.0F}};
  auto const expect = [&](std::int64_t rows, std::array<float, 6> const& expected) {
    auto const muon = make_step(method_named("muon"), {"block0.w", 0, rows, 6 / rows});
    std::array<float, 6> w{};
    for (auto const& g : gradients) muon->step(w, g, 0.1F);
    for (std::size_t i = 0; i < 6; ++i) CHECK(std::abs(w[i] - expected[i]) < 2e-3F);
  };
  expect(2, {0.0048F, 0.0235F, -0.0308F, -0.0401F, -0.0256F, 0.0104F});
  expect(3, {-0.0176F, 0.0158F, -0.0328F, -0.0391F, -0.0061F, 0.0238F});
}

TEST_CASE("only the matrices of the blocks leave plain Adam") {
  auto const weights_after = [](std::string_view name, support::tensor const& t) {
    auto const optimizer = make_step(method_named(name), t);
    std::array<float, 4> w{};
    optimizer->step(w, std::array{1.0F, 2.0F, -3.0F, 5.0F}, 0.1F);
    return w;
  };
  support::tensor const matrix{"block0.w", 0, 2, 2}, head{"head", 0, 2, 2},
      bias{"block0.b", 0, 1, 4};
  auto const adam = weights_after("adam", matrix);
  CHECK(double{adam[2]} == doctest::Approx(0.1));
  for (auto const* name : {"1st-unilateral", "2nd-bilateral", "muon"}) {
    CHECK(weights_after(name, matrix) != adam);
    CHECK(weights_after(name, head) == adam);
    CHECK(weights_after(name, bias) == adam);
  }
}

// From torch 2.15, in double:
//     o = torch.optim.NAdam([w], lr=0.1, betas=(beta1, 0.95), eps=1e-8)
TEST_CASE("NAdam is that of PyTorch") {
  std::array const gradients{1.0F, -2.0F, 0.5F, 3.0F, -1.0F, 0.25F};
  auto const expect = [&](float beta1, std::array<double, 6> const& expected) {
    nadam optimizer(1, beta1, 0.95F);
    std::vector<float> w{0};
    for (std::size_t t = 0; t < 6; ++t) {
      optimizer.step(w, std::span(&gradients[t], 1), 0.1F);
      CHECK(double{w[0]} == doctest::Approx(expected[t]).epsilon(1e-5));
    }
  };
  expect(0.9F, {-0.10564517807702728, -0.015665335705108953, -0.036875162365939206,
                -0.13246081879709937, -0.1040111758453834, -0.11677746371420271});
  expect(0.99F, {-0.10065596974492783, -0.016346162153351614, -0.03794666101828402,
                 -0.12242517573488283, -0.0933026103360578, -0.10189684555792883});
}
