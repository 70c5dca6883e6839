# SPDX-License-Identifier: Apache-2.0
"""What the integrations for Megatron-Core and torchtitan share: options and a version check."""

from collections.abc import Mapping
from importlib import metadata
from typing import Any

from ...optimizer import SparseAdamW
from .options import as_dict, keyword_arguments, pop_optimizer_class, set_recipe

# Arguments of the optimizer that follow from the framework's own settings.
_FROM_THE_FRAMEWORK = (
    *("also_steps", "broadcast_buffers", "gradient_divide_factor", "max_grad_norm", "model"),
    *("pipeline_group", "process_group", "rank_local", "split", "tied"),
)


def expect_release(distribution: str, series: str, version: str | None = None) -> None:
    """Raises ImportError unless the installed `version` is of `series`, such as "0.4". Both
    frameworks change the internals that scape uses from one release to the next."""
    try:
        version = version or metadata.version(distribution)
    except metadata.PackageNotFoundError:
        raise ImportError(f"scape: this needs {distribution} {series}, which is missing") from None
    if not version.startswith(f"{series}."):
        raise ImportError(
            f"scape: this needs {distribution} {series} and found {version}; install it with "
            f"pip install '{distribution}=={series}.*'"
        )


class Options:
    """The user's options. The constructor raises TypeError for unknown or mistyped ones, and
    ValueError for two that exclude each other.

    Attributes:
        arguments: the keyword arguments for the constructor of `optimizer_class`.
        optimizer_class: scape.SparseAdamW or scape.SparseAdamS.
        save_adamw_state: whether checkpoints also get the entries of the framework's AdamW.
    """

    def __init__(self, options: Mapping[str, Any] | None, with_nodes: bool = False) -> None:
        """The option ranks_per_node is accepted only if `with_nodes` is true."""
        self.arguments = as_dict(options)
        self.optimizer_class = pop_optimizer_class(self.arguments)
        self.save_adamw_state = self.arguments.pop("save_adamw_state", False)
        if not isinstance(self.save_adamw_state, bool):
            raise TypeError(
                f"scape: save_adamw_state is {self.save_adamw_state!r}, expected True or False"
            )
        if self.save_adamw_state and not issubclass(self.optimizer_class, SparseAdamW):
            raise TypeError("scape: save_adamw_state needs SparseAdamW; AdamS has no second moment")
        if self.save_adamw_state and self.arguments.get("delay"):
            raise ValueError(
                "scape: save_adamw_state does not work with delay, since AdamW has no place for "
                "the step in flight; to switch back, restart without delay and save then"
            )
        refused = [*_FROM_THE_FRAMEWORK, *([] if with_nodes else ["ranks_per_node"])]
        known = [name for name in keyword_arguments(self.optimizer_class) if name not in refused]
        for name in self.arguments:
            if name not in known:
                raise TypeError(
                    f"scape: {name!r} is not one of the options {', '.join(known)}, "
                    "optimizer_class and save_adamw_state; hyperparameters, clipping and process "
                    "groups come from the framework's own settings"
                )

    def set_recipe(self, delivers: bool, obstacles: Mapping[str, str]) -> None:
        """Fits the recipe in `arguments`, or else the default one, to the framework."""
        if self.save_adamw_state:
            obstacles = {**obstacles, "delay": "AdamW's state has no place for a step in flight"}
        if self.arguments.get("density") != 1 or self.arguments.get("recipe") is not None:
            set_recipe(self.arguments, delivers, obstacles)
