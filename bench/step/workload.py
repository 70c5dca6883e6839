# SPDX-License-Identifier: Apache-2.0
"""What a workload gives the timing loop."""

from __future__ import annotations

import argparse
import ast
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from scape._core import recipes

from .table import Ramp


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
    note: Callable[[], str] = lambda: ""  # after the last step, for below the table
    input_mib: float = 0  # memory that is not the training's
    ramp: Ramp | None = None  # if the workload has timed it


class Workload(ABC):
    """Made in the parent process, and copied to the ranks."""

    kinds: Sequence[str]  # of the peers that it has
    imports: Sequence[str] = ()  # slow ones, besides torch and scape
    pins_ranks = True  # to one core each
    measures_memory = True
    folder: Path  # temporary, and shared by the ranks

    def __init__(self, args: argparse.Namespace) -> None:
        """Raises ValueError for invalid arguments."""
        self.args = args

    @staticmethod
    @abstractmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        """Adds its own options, and sets the defaults of --steps and --warmup."""

    @abstractmethod
    def default_peers(self) -> Sequence[str]: ...

    @abstractmethod
    def title(self) -> str: ...

    @abstractmethod
    def start(self, peer: Peer, device: torch.device) -> Run:
        """On every rank, in a process group."""

    def warmup(self, peer: Peer) -> int:
        return int(self.args.warmup)

    def steps(self, peer: Peer) -> int:
        return int(self.args.steps)
