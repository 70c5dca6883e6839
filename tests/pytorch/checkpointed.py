# SPDX-License-Identifier: Apache-2.0
"""A training run with scape.Checkpoints, whose ranks are divided among folders."""

import logging
import multiprocessing
from pathlib import Path

import machine
import scape
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from scape import export
from small_model import Model, loss
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

# The delay and the damping begin after two steps.
SHORT = {"recipe": "recommended", "ramp_steps": 2, "damping": 4, "max_grad_norm": 0.1}


class Job:
    """Rank r uses the folder `root`/`sites[r]`. `messages` has what scape has logged."""

    def __init__(self, root, sites="ab", keep=2, sharded=False, make=Model, **options):
        torch.manual_seed(0)
        self.model, self.messages = make(), []
        if sharded:
            mesh = init_device_mesh(machine.device().type, (dist.get_world_size() // 2, 2))
            within, between = mesh.get_group(1), mesh.get_group(0)
            fully_shard(self.model, mesh=type(mesh).from_group(within, machine.device().type))
            options["process_group"] = between
        options = {**SHORT, "model": self.model, **options}
        kind = options.pop("optimizer_class", scape.SparseAdamW)
        self.optimizer = kind(self.model.groups(), 2e-3, **options)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)
        self.noise, self.own = torch.Generator().manual_seed(dist.get_rank()), {"batches": 0}
        self.state = {
            name: getattr(self, name) for name in ("schedule", "optimizer", "model", "noise", "own")
        }
        self.folder = Path(root, sites[dist.get_rank()])
        self.checkpoints = scape.Checkpoints(self.folder, self.state, keep=keep)
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: self.messages.append(record.getMessage())
        logging.getLogger("scape").handlers = [handler]

    def train(self, first, last, saves=()):
        for step in range(first, last):
            factor = 1 + torch.rand((), generator=self.noise).item()
            (factor * loss(self.model, step)).backward()
            self.optimizer.step()
            self.schedule.step()
            self.optimizer.zero_grad()
            self.own["batches"] += 1 + dist.get_rank()
            if step + 1 in saves:
                self.checkpoints.save(step + 1)
        return self

    def final_weights(self):
        self.optimizer.deliver()
        return self.whole_weights()

    def whole_weights(self):
        weights = self.model.state_dict().items()
        return {
            k: (t.full_tensor() if hasattr(t, "to_local") else t).to("cpu", copy=True)
            for k, t in weights
        }


def save_at(root, saves, sites="ab", options=None):
    """Resumes, trains up to the last of `saves`, and returns the final weights."""
    job = Job(root, sites, **options or {})
    job.train(job.checkpoints.load(), max(saves), saves).checkpoints.wait()
    return job.final_weights()


def exported(folder, *arguments):
    """Runs the export in a process without a process group, which logs to the file "log". Returns
    None if it fails."""

    def run():
        logging.getLogger("scape").handlers = [logging.FileHandler(folder / "log", "w")]
        export.main([str(folder), str(folder / "model.safetensors"), *arguments])

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    return load_file(folder / "model.safetensors") if process.exitcode == 0 else None


def files_of(folder, step="*", part="*"):
    return sorted(Path(folder).glob(f"run-*.step-{step}.part-{part}-of-*.pt"))


def steps_in(folder):
    return sorted({int(file.name.split(".")[1].removeprefix("step-")) for file in files_of(folder)})


def are_equal(first, second):
    return first.keys() == second.keys() and all(torch.equal(first[k], second[k]) for k in first)
