# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from typing import Any

from torch.distributed.checkpoint import DefaultLoadPlanner

from ._state.dcp import extend_default_planner


class LoadPlanner(DefaultLoadPlanner):
    """For torch.distributed.checkpoint.load, where a run of release 0.3 or earlier had another
    number of ranks: offers the state of all replicas to every one. Later states need no planner."""

    _scape_all_ranks = True

    def set_up_planner(self, state_dict: Any, metadata: Any = None, *args: Any, **kw: Any) -> None:
        extend_default_planner()
        super().set_up_planner(state_dict, metadata, *args, **kw)
