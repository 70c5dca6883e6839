# SPDX-License-Identifier: Apache-2.0
"""Reads and validates the options of a parameter group."""

import math
from typing import Any, NamedTuple

from .options import OPTIMIZER_ONLY, check_density

# These options decide the sizes of messages. A group may lack them.
MESSAGE_OPTIONS = ("density", "damping")


class Settings(NamedTuple):
    """The hyperparameters of one parameter group, as a step uses them."""

    lr: float
    weight_decay: float
    beta1: float
    beta2: float
    eps: float
    density: float
    maximize: bool
    damping: bool = True  # False if the group sets "damping" to 0.


def settings_of(group: dict[str, Any], density: float) -> Settings:
    """Reads a group's options, with `density` as the default. Raises ValueError if one is
    invalid."""
    for option in ("lr", "weight_decay"):
        # Rounding can end a schedule just below 0.
        if not -1e-12 <= group[option] < math.inf:
            raise ValueError(f"{option} is {group[option]}, expected 0 or more")
    betas = [float(beta) for beta in group["betas"]]
    if len(betas) != 2 or not all(0 <= beta <= 1 - 2**-24 for beta in betas):
        raise ValueError(f"betas is {group['betas']}, expected two numbers from 0 to below 1")
    if not 1e-45 <= group["eps"] < 1e38:  # float32's range
        raise ValueError(f"eps is {group['eps']}, expected a positive number")
    if group.get("density") is not None:
        density = group["density"]
        check_density(density)
    return Settings(
        max(0.0, float(group["lr"])),
        max(0.0, float(group["weight_decay"])),
        betas[0],
        betas[1],
        float(group["eps"]),
        float(density),
        bool(group.get("maximize")),
        bool(group.get("damping") != 0),
    )


def expect_implemented(group: dict[str, Any]) -> None:
    """Raises ValueError if the group asks for another update rule than scape's."""
    found = [f"{option}=True" for option in ("amsgrad", "differentiable") if group.get(option)]
    if group["weight_decay"] != 0 and not group.get("decoupled_weight_decay", True):
        found.append("decoupled_weight_decay=False")
    if found:
        raise ValueError(
            f"scape: {found[0]} is not implemented; remove it from the parameter group"
        )


def unsupported(group: dict[str, Any], damping: int) -> list[str]:
    """Lists the options of `group` that a step will ignore, each with the reason. `damping` is the
    value that was passed to the optimizer."""
    found = []
    if group.get("damping") not in (None, 0, damping):
        found.append(
            f"damping={group['damping']!r}; the optimizer's {damping} applies, since a group can "
            "only switch damping off, with 0"
        )
    return found + [
        f"{option}, which is an argument of the optimizer and not of a group"
        for option in OPTIMIZER_ONLY
        if option in group
    ]
