# SPDX-License-Identifier: Apache-2.0
"""torchtitan's Trainer, with scape in place of AdamW and of the all-reduce between replicas.

    from scape.integrations.torchtitan import Trainer

    config = Trainer.Config(...)  # has the recommended recipe; scape={...} takes options

See docs/pytorch/torchtitan.md in the repository.
"""

from .._shared.pretraining import expect_release

expect_release("torchtitan", "0.5")

from .trainer import Trainer  # noqa: E402

__all__ = ["Trainer"]
