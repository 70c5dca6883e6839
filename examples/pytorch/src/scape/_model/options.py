# SPDX-License-Identifier: Apache-2.0
"""The optimizer's options and their validation. `SparseOptimizer` documents them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from numbers import Integral, Real
from typing import Any, NamedTuple, TypeVar, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from .._comm.topology import checked_options
from .._comm.transport import check_transport

MOST_BUCKETS = 1024
MOST_DIRECTIONS = 32

T = TypeVar("T", int, float, str, bool)


class NotGiven:
    """Marks a default that equals `value`, but can be told from that value passed explicitly."""

    value: Any
    text: str

    def __repr__(self) -> str:
        return self.text


class _Int(NotGiven, int): ...


class _Float(NotGiven, float): ...


class _Str(NotGiven, str): ...


def not_given(value: T, text: str | None = None) -> T:
    """Returns a default for a signature, which help() shows as `text` or else as `value`."""
    default: NotGiven = {bool: _Int, int: _Int, float: _Float, str: _Str}[type(value)](value)
    default.value, default.text = value, text or repr(value)
    return cast(T, default)


class Choices(NamedTuple):
    """What a recipe has decided; see recipe.py.

    Attributes:
        names: the options that the script has left to the recipe, or to a checkpoint.
        left_off: the parts that it has left off, each with the reason.
        is_default: whether it applies although the script has named no recipe.
        warm_up_share: unless it is 0, the sparsity warm-up is this fraction of the run, and follows
            the run's length.
        inherited: the recipe of the run that this one continues, whose learning rate it has.
    """

    names: frozenset[str] = frozenset()
    left_off: tuple[tuple[str, str], ...] = ()
    is_default: bool = False
    warm_up_share: float = 0
    inherited: str | None = None


@dataclass(frozen=True)
class EngineOptions:
    """The options that each Engine gets."""

    rule: str
    density: float
    ramp_steps: int  # -1 if not given, which an undamped run may only be if it sends everything
    ramp_power: float
    beta1: float
    beta2: float
    epsilon: float
    wire: str
    block_length: int
    lag: int
    offload_residual: bool
    residual_dtype: str
    delay: int
    delay_start: int  # -1 if not given
    damping: int
    least_density: float
    densities: tuple[float, ...]


@dataclass(frozen=True)
class Options(EngineOptions):
    """All options of an optimizer. Replicas must agree on every field without compare=False."""

    overlap_backward: bool
    buckets: int | None  # 0 means no buckets, and None chooses their number by the model's size.
    gradient_divide_factor: float | None
    save_mean_residual: bool
    # Not compared, because a joining rank only needs to arrive at the same node size. None leaves
    # the choice to a recipe.
    ranks_per_node: int | str | None = field(compare=False)
    overlap_masks: bool | None = field(compare=False)
    pipeline_group: dist.ProcessGroup | None = field(compare=False)
    node_pg_options: dist.ProcessGroupNCCL.Options | None = field(compare=False)
    transport: str | None
    # The attribute of a parameter that holds its gradient, usually "grad".
    gradient_name: str = field(compare=False)
    recipe: str | None
    choices: Choices = field(compare=False)
    has_muon: bool  # Whether Muon trains the hidden matrices.

    @staticmethod
    def of(arguments: Mapping[str, Any], rule: str, gradient_name: str) -> Options:
        """Validates the optimizer's constructor `arguments`, and converts them to Options. Raises
        TypeError or ValueError, on this rank only."""
        given = {k: v.value if isinstance(v, NotGiven) else v for k, v in arguments.items()}
        given.update(rule=rule, gradient_name=gradient_name, choices=Choices(), has_muon=False)
        if isinstance(arguments["ranks_per_node"], NotGiven):
            given["ranks_per_node"] = None
        given["damping"] = whole_number("damping", given["damping"], 0, MOST_DIRECTIONS)
        if given["damping"] and given["ramp_steps"] is None:
            given["ramp_steps"] = 0
        given.update(
            {name: -1 for name in ("ramp_steps", "delay_start") if given[name] is None},
            beta1=given["betas"][0],
            beta2=given["betas"][1],
            epsilon=given["eps"],
            wire=str(given["wire"]),
            offload_residual=bool(given["offload_residual"]),
            residual_dtype=str(given["residual_dtype"]).removeprefix("torch."),
            node_pg_options=checked_options("node_pg_options", given["node_pg_options"]),
        )
        check_arguments(given, given["model"])
        given.update(checked_densities(given))
        check_transport(given["transport"])
        check_delay(given["delay"], arguments["delay_start"], given["lag"])
        check_divide_factor(factor := given["gradient_divide_factor"])
        given["gradient_divide_factor"] = factor and float(factor)
        if not isinstance(saves_mean := given["save_mean_residual"], bool):
            raise TypeError(f"save_mean_residual is {saves_mean!r}, expected True or False")
        overlaps, has_own_buffer = given["overlap_backward"], gradient_name != "grad"
        given["buckets"] = engine_buckets(given["buckets"], overlaps, given, has_own_buffer)
        return Options(**{f.name: given[f.name] for f in fields(Options)})

    def has_chosen(self, name: str) -> bool:
        """Whether the script has left this option to the recipe, or to a checkpoint."""
        return name in self.choices.names

    @property
    def runs_beside_model(self) -> bool:
        """Whether collectives overlap with the model's, and so need groups of their own."""
        return self.overlap_backward or bool(self.delay)

    def shared(self) -> dict[str, Any]:
        return {f.name: getattr(self, f.name) for f in fields(self) if f.compare}

    def for_engine(self, max_norm: float | None = None) -> dict[str, Any]:
        options = {f.name: getattr(self, f.name) for f in fields(EngineOptions)}
        return {**options, "max_norm": max_norm or 0.0}


# These fields of Options are not arguments of the optimizer's constructor.
_DERIVED = "rule", "beta1", "beta2", "epsilon", "gradient_name", "choices", "has_muon"
# The optimizers accept these keywords of torch.optim.AdamW, so that a script can keep its call.
TORCH_FLAGS = "maximize", "amsgrad", "differentiable", "foreach", "fused", "capturable"
# Arguments of the optimizer that a parameter group cannot have for itself.
OPTIMIZER_ONLY = (
    *("also_steps", "broadcast_buffers", "max_grad_norm", "process_group", "rank_local", "split"),
    "tied",
    *(f.name for f in fields(Options) if f.name not in ("density", "damping", *_DERIVED)),
)


def whole_number(name: str, value: object, least: int, most: float = math.inf) -> int:
    """Returns the option `name` as an int. Raises TypeError or ValueError if it is invalid."""
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise TypeError(f"{name} is {value!r}, expected a whole number")
    if not least <= int(value) <= most:
        rest = "or more" if most == math.inf else f"to {most}"
        raise ValueError(f"{name} is {value}, expected {least} {rest}")
    return int(value)


def real_number(name: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, Real):
        raise TypeError(f"{name} is {value!r}, expected a number")
    return float(value)


def check_density(density: float) -> None:
    if not 0 < density <= 1:
        raise ValueError(f"density is {density}, expected more than 0 and at most 1")


def check_arguments(options: dict[str, Any], model: torch.nn.Module | None) -> None:
    """Raises TypeError or ValueError, on this rank only, for an invalid option or a DDP model."""
    density, lag, block_length = options["density"], options["lag"], options["block_length"]
    check_density(density)
    for name in ("ramp_steps", "lag"):
        if not isinstance(options[name], Integral):
            raise TypeError(f"{name} is {options[name]}, expected a whole number")
    if not 0 < real_number("ramp_power", power := options["ramp_power"]) < math.inf:
        raise ValueError(f"ramp_power is {power}, expected a positive number")
    if lag < 0:
        raise ValueError(f"lag is {lag}, expected 0 or more")
    if not isinstance(block_length, Integral) or block_length not in (1, 8, 16):
        raise ValueError(f"block_length is {block_length!r}, expected 1, 8 or 16")
    if isinstance(model, DistributedDataParallel):
        raise ValueError("model is a DistributedDataParallel; hand over its module, and remove DDP")


def check_delay(delay: object, start: object, lag: int) -> None:
    """Raises TypeError or ValueError, on this rank only, for an invalid delay or delay_start."""
    if whole_number("delay", delay, 0, 1) and lag != 1:
        raise ValueError(f"delay sends the mask with the changes, so lag must be 1, not {lag}")
    if start is not None:
        whole_number("delay_start", start, 0)
        if not delay:
            raise ValueError("delay_start needs delay=1")


def checked_densities(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `least_density` and `densities` as floats. Raises TypeError or ValueError, on this
    rank only, if they are invalid."""
    least, most, given = options["least_density"], options["density"], options["densities"]
    entries: list[Any] = [*given] if isinstance(given, Iterable) else [None]
    if not all(isinstance(entry, Real) for entry in entries):
        raise TypeError('densities is no list of numbers; collect report()["next_density"]')
    low, densities = real_number("least_density", least), (*map(float, entries),)
    if not 0 <= low <= most:
        raise ValueError(
            f"least_density is {least}, expected 0 to density, which is {most}; the recipe "
            '"adaptive" sets both, unless you pass them'
        )
    if low and (most == 1 or not options["damping"] or options["lag"] != 1):
        raise ValueError("least_density needs a density below 1, damping, and a lag of 1")
    if densities and not low:
        raise ValueError('densities needs least_density, which the recipe "adaptive" sets')
    for step, entry in enumerate(densities):
        if not low <= entry <= most:
            raise ValueError(
                f"densities[{step}] is {entry}, expected {low} to {most}; collect "
                'report()["next_density"]'
            )
    return {"least_density": low, "densities": densities}


def check_divide_factor(factor: object) -> None:
    # The product of the factor and a loss scale must fit in float32.
    if factor is not None and not 1e-20 < real_number("gradient_divide_factor", factor) < 1e20:
        raise ValueError(f"gradient_divide_factor is {factor}, expected a positive number")


def engine_buckets(
    buckets: int | None, overlap_backward: bool, options: Mapping[str, Any], always: bool
) -> int | None:
    """Returns `buckets`, or 0 if it is None and no other option needs buckets. `always` forces
    them, as a trainer's own gradient buffer requires. Raises TypeError or ValueError for invalid
    options."""
    if not isinstance(overlap_backward, bool):
        raise TypeError(f"overlap_backward is {overlap_backward!r}, expected True or False")
    if (dtype := options["residual_dtype"]) not in ("float32", "bfloat16"):
        raise ValueError(f"residual_dtype is {dtype!r}, expected 'float32' or 'bfloat16'")
    if buckets is not None:
        buckets = whole_number("buckets", buckets, 1, MOST_BUCKETS)
    needs = {
        "overlap_backward": overlap_backward,
        "this trainer": always,
        "residual_dtype='bfloat16'": dtype == "bfloat16",
        "buckets": buckets is not None,
    }
    if (option := next(filter(needs.get, needs), None)) is None:
        return 0
    if options["lag"] == 0:
        raise ValueError(f"{option} needs the mask before the gradients, so lag must be 1 or more")
    return buckets
