# SPDX-License-Identifier: Apache-2.0
"""The workload gpt trains the GPT of examples/pytorch/train.py, and draws the loss by time and by
bytes. It leaves comparison.svg and a CSV file per link and peer in --out.

Options that are not known here go to train.py, and are the same for all: the learning rate (--lr)
too, which is tuned for none. The peers are its optimizers, and their options its flags; "alone" is
AdamW without communication. The steps between two evaluations run back to back, and count with
their mean time. Ranks are not pinned to cores.

Needs matplotlib.
"""

from __future__ import annotations

import argparse
import csv
import importlib.util
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import torch
import train

from .launcher import LOOPBACK
from .table import ALONE, Point, Result
from .workload import Peer, Run, Workload


def draw(curves: Mapping[str, Mapping[str, list[Point]]], path: Path) -> None:
    """`curves` are by link and peer."""
    from matplotlib import pyplot  # not in the ranks

    figure, axes = pyplot.subplots(len(curves), 2, figsize=(10, 4 * len(curves)), squeeze=False)
    for (by_time, by_bytes), (link, by_peer) in zip(axes, curves.items()):
        for name, points in by_peer.items():
            loss = [point.loss for point in points]
            by_time.plot([point.seconds for point in points], loss, label=name)
            by_bytes.plot([point.bytes / 1e6 for point in points], loss, label=name)
        by_time.set(title=link, xlabel="seconds", ylabel="validation loss")
        by_bytes.set(title=link, xlabel="megabytes received per rank", xscale="log")
        by_time.legend()
    figure.tight_layout()
    figure.savefig(path)
    pyplot.close(figure)
    print(f"drawn: {path}")


class Gpt(Workload):
    kinds = (ALONE, *train.OPTIMIZERS)
    passes_options_on = True
    pins_ranks = False
    has_curve = True

    def __init__(self, args: argparse.Namespace, other_options: list[str]) -> None:
        super().__init__(args, other_options)
        self.options = other_options
        self.curves: dict[str, dict[str, list[Point]]] = {}
        for peer in args.peers or map(Peer, self.default_peers()):
            parsed = self.train_arguments(peer)  # refuses a wrong option before the first run
            self.interval, self.seconds = parsed.evaluate_every, parsed.seconds
            if {"evaluate_every", "seconds", "steps", "out"} & peer.options.keys():
                raise ValueError(f"this option is the same for all peers: {peer.name}")
        if self.interval < 1:
            raise ValueError("--evaluate-every must be at least 1")
        if not importlib.util.find_spec("matplotlib"):
            raise ValueError("this workload needs matplotlib")

    @staticmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--out", type=Path, default="comparison", help="(default: %(default)s)")
        parser.set_defaults(ranks=4, device="auto", steps=train.parse([]).steps, warmup=0)

    def default_peers(self) -> Sequence[str]:
        dense = [kind for kind in self.kinds if not Peer(kind).is_scape]
        return [*dense, "scape-adamw:density=0.1", "scape-adamw:density=0.04"]

    def train_arguments(self, peer: Peer) -> argparse.Namespace:
        own = {"optimizer": peer.kind, "steps": self.args.warmup + self.args.steps, **peer.options}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in own.items()]
        parsed: argparse.Namespace = train.parse([*flags, *self.options])
        return parsed

    def variants(self, folder: Path) -> Iterator[str]:
        self.args.out.mkdir(parents=True, exist_ok=True)
        yield "the GPT of train.py"

    def start(self, peer: Peer, device: torch.device) -> Run:
        training = train.Training(self.train_arguments(peer), device)
        parameters = sum(p.numel() for p in training.network.parameters())
        return Run(training.step, parameters, training.optimizer, loss=training.validation_loss)

    def save(self, link: str, results: Mapping[str, Result]) -> None:
        for i, result in enumerate(results.values()):
            log = self.args.out / f"{'local' if link == LOOPBACK else link}-{i}.csv"
            with log.open("w", newline="") as file:
                csv.writer(file).writerows([Point._fields, *result.curve])
        self.curves[link] = {name: r.curve for name, r in results.items() if name != ALONE}
        draw(self.curves, self.args.out / "comparison.svg")


WORKLOAD = Gpt
