// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the optimizer behind a binding differs from one that a C++ program uses.

namespace scape::detail {

struct binding_choices {
  //! Whether the optimizer warns of the mistakes that a framework's binding finds by itself.
  bool audits = true;
  //! Whether all groups take the first rank's learning rate in each step, so that ranks with other
  //! rates keep equal weights. It suits a binding whose steps have one rate and no other argument.
  bool follows_first_rate = false;
  //! Whether a failed run always restarts from files, which hold each rank's own node part. The
  //! other weights then need not survive an abort, so the node gathers them without staging.
  bool restarts_after_failure = false;
  //! Whether the binding chose the warm-up, which a loaded state then keeps only if it had one.
  bool has_default_warm_up = false;
  //! Whether another thread or stream adds the gradients, so that its waits do not stop the
  //! trainer.
  bool adds_on_worker = false;
};

}  // namespace scape::detail
