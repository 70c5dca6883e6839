# SPDX-License-Identifier: Apache-2.0
"""What scape.Checkpoints costs a training at two sites with separate folders.

Each rank trains a language model on random tokens, with the recommended recipe and a short warm-up.
After some steps without a save it saves, and steps on until the other site has its file. Prints
medians over the saves, and the larger of the ranks' values. Needs root and transformers.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean, median

import scape
import torch
import torch.distributed as dist
from transformers import AutoConfig, AutoModelForCausalLM

from ..step.launcher import hosts, launch
from ..step.memory import MIB, peak_mib, reset_peak, used_mib

CPU, WARM_UP, TOKENS = torch.device("cpu"), 2, (2, 64)
IMPORTS = "scape", "transformers.modeling_utils"
COLUMNS = "pause (s)", "step (s)", "while copying (s)", "ratio", "copy (s)", "added bytes/parameter"


def copied_share(root: Path, step: int) -> float:
    """Returns how much of the two ranks' files has reached the other site, drafts included."""
    sizes = [0, 0]
    for site, rank in product(range(2), repeat=2):
        for file in root.glob(f"site-{site}/*.step-{step}.part-{rank}-*"):
            with suppress(FileNotFoundError):  # A draft may just have been renamed.
                sizes[site != rank] += file.stat().st_size
    return sizes[1] / max(sizes[0], 1)


def measure(args: argparse.Namespace, root: Path, rank: int) -> None:
    dist.init_process_group("gloo", (root / "store").as_uri(), rank=rank, world_size=2)
    torch.manual_seed(rank)
    model = AutoModelForCausalLM.from_pretrained(root / "model", dtype=torch.float32)
    optimizer = scape.SparseAdamW(
        model.parameters(), 1e-4, recipe="recommended", model=model, ramp_steps=WARM_UP, damping=8
    )
    folder = root / f"site-{rank}"
    checkpoints = scape.Checkpoints(folder, {"model": model, "optimizer": optimizer}, keep=1)
    checkpoints.load()

    def step() -> float:
        began, tokens = time.perf_counter(), torch.randint(1000, TOKENS)
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        time.sleep(args.sleep)
        optimizer.step()
        optimizer.zero_grad()
        return time.perf_counter() - began

    store, rows = dist.FileStore(str(root / "ends")), []
    for _ in range(WARM_UP + 4):
        step()
    for number in range(args.saves):
        checkpoints.wait()
        reset_peak(CPU)
        copied: list[float] = []
        usual = mean([step() for _ in range(2 + args.steps)][2:])
        before = max(peak_mib(CPU), used_mib(CPU))
        began = time.perf_counter()
        checkpoints.save(number)
        pause, times, end = time.perf_counter() - began, list[float](), f"end {number}"
        # Rank 0 names a last step that neither rank has reached, so no message is needed.
        while not (store.check([end]) and len(times) >= int(store.get(end))):
            times.append(step())
            copied.append(copied_share(root, number))
            if (
                rank == 0
                and (copied[-1] == 1 or sum(times) > args.seconds)
                and not store.check([end])
            ):
                store.set(end, str(len(times) + 3))
        during = times[:-3]
        added = (peak_mib(CPU) - before) * MIB / model.num_parameters()
        seconds = sum(during) / copied[-4]
        rows.append([pause, usual, mean(during), mean(during) / usual, seconds, added])
    optimizer.deliver()
    figures = torch.tensor([*map(median, zip(*rows))])
    dist.all_reduce(figures, dist.ReduceOp.MAX)
    if rank == 0:
        print(f"{model.num_parameters():,} parameters, {args.link}, {args.saves} saves")
        print(
            "\n".join(f"{name:>22}: {x:.2f}" for name, x in zip(COLUMNS, figures.tolist())),
            flush=True,
        )
    checkpoints.wait()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="a name or a folder")
    parser.add_argument("--width", type=int, help="of a model with random weights in its place")
    parser.add_argument("--layers", type=int, default=9, help="of that model")
    parser.add_argument("--link", default="200mbit:60ms", help="as for bench/step/hosts.sh")
    parser.add_argument(
        "--sleep", type=float, default=0, help="seconds of further compute per step"
    )
    parser.add_argument(
        "--seconds", type=float, default=120, help="after which a copy is extrapolated"
    )
    parser.add_argument("--saves", type=int, default=3)
    parser.add_argument("--steps", type=int, default=60, help="that are timed before each save")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        if args.width:
            sizes = {"hidden_size": args.width, "intermediate_size": 4 * args.width}
            config = AutoConfig.from_pretrained(args.model, num_hidden_layers=args.layers, **sizes)
            AutoModelForCausalLM.from_config(config).save_pretrained(Path(name, "model"))
        else:  # The emulated hosts cannot reach the model hub.
            AutoModelForCausalLM.from_pretrained(args.model).save_pretrained(Path(name, "model"))
        with hosts(args.link, 2):
            launch(args.link, 2, partial(measure, args, Path(name)), IMPORTS)


if __name__ == "__main__":
    main()
