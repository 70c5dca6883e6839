// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The flags of release 0.2a, which --help leaves out.

#include <optional>

#include "prediction.hpp"
#include "support/command_line.hpp"

namespace scaling {

//! --paper, --offload and unequal --value-bytes and --parameter-bytes exist only in that release's
//! model, scape::cost_model. They select it, with its defaults for the route and the densities.
class old_flags {
 public:
  void add_to(support::command_line& options);
  //! After the parse. Throws support::usage_error for options that the selected model lacks.
  void apply(support::command_line const& options, settings& s) const;

  [[nodiscard]] bool needs_old_model() const noexcept {
    return paper_ || offload_gb_ || value_bytes_.value_or(4) != parameter_bytes_.value_or(4);
  }
  //! By that model.
  [[nodiscard]] prediction predict(settings const& s) const;

 private:
  bool paper_ = false;
  std::optional<double> offload_gb_;  // GB/s to and from the host, together; 0: none is offloaded
  std::optional<int> value_bytes_, parameter_bytes_;
};

}  // namespace scaling
