# SPDX-License-Identifier: Apache-2.0
"""One training run of a tiny Llama, which each framework's script carries out."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import machine
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from traffic import Traffic
from transformers import LlamaConfig, LlamaForCausalLM, get_linear_schedule_with_warmup

STEPS = 12
STEPS_PER_EPOCH = 4
SAVED_STEP = 8
ACCUMULATION = 2
BATCH = 2
WIDTH = machine.size(192, emulated=16)
LR = 1e-3
# With AdamW's default of 1e-8, a gradient that happens to be as small turns a rounding error into
# up to 7e-6 between two runs. Which weight that hits depends on the data and on the processor.
EPS = 1e-5
WARMUP = 2
WEIGHT_DECAY = 0.1
MAX_NORM = machine.size(0.25, emulated=0.02)  # below every step's norm
DENSE = {"density": 1, "wire": "float32"}
NO_RECIPE = {"ramp_steps": STEPS // 4}


@dataclasses.dataclass
class Run:
    folder: Path
    scape: dict | None = None  # None is DDP + AdamW
    variant: str = "float32"  # or "lora", "bf16-autocast", "bf16-weights", "fp16-scaler"
    resume: Path | None = None  # the folder of an earlier run
    overflow_at: int | None = None  # the step in which rank 1 has an infinite gradient

    def __post_init__(self):
        self.model = llama(self.variant)
        self.trained = [p for p in self.model.parameters() if p.requires_grad]
        self.initial = self.weights()
        self.written, self.lrs, self.norms, self.densities = [], [], [], []
        self.traffic, self.received = Traffic(), []  # counts while a test has entered it
        self.on_step = lambda: None
        if self.overflow_at is not None and dist.get_rank() == 1:
            self.trained[0].register_hook(self._overflow)

    def _overflow(self, gradient):
        return gradient + torch.inf if len(self.lrs) == self.overflow_at else gradient

    def record_step(self, optimizer):
        """The scripts call it after the optimizer's step and before the scheduler's."""
        self.written.append(int(re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text())[1]))
        self.received.append(self.traffic.received)
        self.lrs.append(optimizer.param_groups[0]["lr"])
        if self.scape is not None:
            self.densities.append(optimizer.report()["density"])
        self.on_step()

    def bytes_per_step(self):
        """Between the warm-up and the checkpoint: the payload that the rank received, and, over
        gloo, what it wrote to sockets and files."""
        first, last = STEPS // 4, SAVED_STEP - 1
        counts = [self.received] if machine.on_gpu() else [self.received, self.written]
        return [(count[last] - count[first]) / (last - first) for count in counts]

    def weights(self):
        return flat(self.trained)


def flat(tensors):
    """On the rank's device. A model is on the CPU before a run, and after one of Lightning."""
    return torch.cat([tensor.detach().float().flatten() for tensor in tensors]).to(machine.device())


def llama(variant="float32"):
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=128,
        hidden_size=WIDTH,
        intermediate_size=2 * WIDTH,
        num_hidden_layers=1,
        num_attention_heads=4,
        use_cache=False,
    )
    model = LlamaForCausalLM(config)
    if variant == "lora":
        lora = LoraConfig(r=WIDTH // 2, lora_alpha=WIDTH // 2, target_modules="all-linear")
        return get_peft_model(model, lora)
    return model.bfloat16() if variant == "bf16-weights" else model


def examples():
    count = STEPS_PER_EPOCH * ACCUMULATION * BATCH * 2
    tokens = torch.randint(128, (count, 9), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": row, "labels": row} for row in tokens]


def adamw(parameters):
    """As Trainer makes it."""
    parameters = [p for p in parameters if p.requires_grad]
    groups = [
        {"params": [p for p in parameters if p.dim() > 1], "weight_decay": WEIGHT_DECAY},
        {"params": [p for p in parameters if p.dim() == 1], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=LR, eps=EPS)


def schedule(optimizer, stride=1):
    return get_linear_schedule_with_warmup(optimizer, WARMUP * stride, STEPS * stride)


class Shadow:
    """Clipping and AdamW on float32 master copies, fed the mean of a run's own gradients. Unlike a
    second run, it does not drift away when one bfloat16 value is rounded the other way."""

    def __init__(self, run):
        self.run, self.gradients, self.norms = run, {}, []
        self.masters = [flat([p]).view(p.shape).requires_grad_() for p in run.trained]
        self.optimizer = adamw(self.masters)
        self.scheduler = schedule(self.optimizer)
        for p in run.trained:
            p.register_post_accumulate_grad_hook(self._keep)
        run.on_step = self._step

    def _keep(self, parameter):
        self.gradients[parameter] = parameter.grad.float().clone()

    def _step(self):
        mean = flat(self.gradients[p] for p in self.run.trained) / dist.get_world_size()
        dist.all_reduce(mean)
        for master, part in zip(self.masters, mean.split([m.numel() for m in self.masters])):
            master.grad = part.view_as(master)
        self.norms.append(torch.nn.utils.clip_grad_norm_(self.masters, MAX_NORM).item())
        self.optimizer.step()
        self.scheduler.step()

    def distance(self):
        """Returns how far a master copy has to move at most to round to the run's weight."""
        weights = torch.cat([p.detach().flatten() for p in self.run.trained]).to(machine.device())
        masters = flat(self.masters)
        nearest_error = (masters.to(weights.dtype).float() - masters).abs()
        excess = (weights.float() - masters).abs() - nearest_error
        return excess.max().item() / (1 if weights.dtype == torch.float32 else 2)
