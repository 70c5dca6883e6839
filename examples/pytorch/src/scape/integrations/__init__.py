# SPDX-License-Identifier: Apache-2.0
"""scape in place of DDP and AdamW under a training framework. Each module imports its framework:

    from scape.integrations.trainer import Trainer  # Hugging Face Transformers
    from scape.integrations.accelerate import Accelerator
    from scape.integrations.lightning import ScapeStrategy

See docs/frameworks.md in the repository.
"""
