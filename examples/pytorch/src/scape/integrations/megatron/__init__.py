# SPDX-License-Identifier: Apache-2.0
"""scape in place of Megatron-Core's Adam and its data-parallel gradient reduction:

    from scape.integrations.megatron import get_megatron_optimizer

    optimizer = get_megatron_optimizer(config, chunks, scape={"recipe": "recommended"})

See docs/pytorch/megatron.md in the repository.
"""

from . import release as _release  # noqa: F401  # refuses other releases before they are imported
from .optimizer import get_megatron_optimizer

__all__ = ["get_megatron_optimizer"]
