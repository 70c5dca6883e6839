# SPDX-License-Identifier: Apache-2.0
"""scape in place of DDP and AdamW under a training framework. Each module imports its framework:

    from scape.integrations.trainer import Trainer  # Hugging Face Transformers
    from scape.integrations.accelerate import Accelerator
    from scape.integrations.lightning import ScapeStrategy
    from scape.integrations.megatron import get_megatron_optimizer
    from scape.integrations.torchtitan import Trainer

See frameworks.md, megatron.md and torchtitan.md in docs/pytorch/ of the repository.
"""
