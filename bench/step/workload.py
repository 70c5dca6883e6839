# SPDX-License-Identifier: Apache-2.0
"""What a workload gives the timing loop."""

from __future__ import annotations

import argparse
import ast
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from scape._core import recipes

from .table import ALONE, Ramp, Result


class Peer:
    """A way to synchronize and update, written KIND or KIND:OPTION=VALUE,OPTION=VALUE."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.kind, _, options = name.partition(":")
        self.is_scape = self.kind.startswith("scape")
        self.options: dict[str, Any] = {}
        for option in filter(None, options.split(",")):
            key, value = option.split("=")
            self.options[key] = value
            with suppress(ValueError, SyntaxError):  # a word, such as float8
                self.options[key] = ast.literal_eval(value)

    def setting(self, name: str) -> Any:
        """Returns the option's value, or else that of the peer's recipe, or else None."""
        return {**recipes().get(self.options.get("recipe"), {}), **self.options}.get(name)


@dataclass
class Run:
    """One rank's training with one peer."""

    step: Callable[[], object]  # is timed
    parameters: int
    optimizer: torch.optim.Optimizer | None = None
    prepare: Callable[[], object] = lambda: None  # before each interval, and not timed
    loss: Callable[[], float] | None = None
    note: Callable[[], str] = lambda: ""  # after the last step, for below the table
    input_mib: float = 0  # memory that is not the training's
    ramp: Ramp | None = None  # if the workload has timed it


class Workload(ABC):
    """Made in the parent process, and copied to the ranks."""

    kinds: Sequence[str]  # of the peers that it has
    imports: Sequence[str] = ()  # slow ones, besides torch and scape
    passes_options_on = False  # takes the options that the parser does not know
    pins_ranks = True  # to one core each
    interval = 1  # steps that run back to back between two readings of the clock
    back_to_back = False  # in place of intervals: no barrier or pause between any two steps
    measures_memory = True
    has_curve = False  # the loss is evaluated after every interval
    seconds = math.inf  # a run stops after the interval that exceeds them

    def __init__(self, args: argparse.Namespace, other_options: list[str]) -> None:
        """Raises ValueError for invalid arguments."""
        self.args = args

    @staticmethod
    @abstractmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        """Adds its own options, and sets the defaults of --steps and --warmup."""

    @abstractmethod
    def default_peers(self) -> Sequence[str]: ...

    @abstractmethod
    def variants(self, folder: Path) -> Iterator[str]:
        """Sets itself up for one table after the other, and yields their titles.

        The ranks can read `folder`, which is temporary.
        """

    @abstractmethod
    def start(self, peer: Peer, device: torch.device) -> Run:
        """On every rank, in a process group."""

    def warmup(self, peer: Peer) -> int:
        return int(self.args.warmup)

    def steps(self, peer: Peer) -> int:
        return int(self.args.steps)

    def baselines(self) -> Mapping[str, Sequence[str]]:
        """The groups of peers that speed-ups refer to."""
        dense = [kind for kind in self.kinds if kind != ALONE and not Peer(kind).is_scape]
        return {"best dense": dense}

    def save(self, link: str, results: Mapping[str, Result]) -> None:  # noqa: B027 - optional
        """After each table."""
