# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from functools import reduce
from operator import getitem
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner


class LoadPlanner(DefaultLoadPlanner):
    """For torch.distributed.checkpoint.load, where a run had another number of ranks:
    brings the state of all ranks to every one."""

    def set_up_planner(self, state_dict: Any, metadata: Any = None, *args: Any, **kw: Any) -> None:
        for name, path in metadata.planner_data.items():
            if path[-2:] != ("state", "ranks") or path[0] not in state_dict:
                continue
            state, prefix = reduce(getitem, path[:-1], state_dict), name[: -len("ranks")]
            for rank in [key for key in state if key != "ranks"]:
                del state[rank]
            for part, entry in metadata.state_dict_metadata.items():
                if part.startswith(prefix) and part != name:
                    state[part[len(prefix) :]] = torch.empty(entry.size, dtype=torch.uint8)
        super().set_up_planner(state_dict, metadata, *args, **kw)
