# SPDX-License-Identifier: Apache-2.0
"""Four stages as processes against a serial computation of the same delayed training."""

from __future__ import annotations

import gc
import math
import sys
import warnings
from pathlib import Path
from typing import NamedTuple

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage
from transformers import LlamaConfig, LlamaForCausalLM

sys.path.append(str(Path(__file__).parents[2] / "examples" / "pytorch" / "paci"))

from llama_stage import LlamaStage, next_token_loss  # noqa: E402
from paci_schedule import SchedulePACI  # noqa: E402

LAYERS, MAX_NORM = 4, 0.25
ADAMW = {"lr": 1e-2, "betas": (0.9, 0.95), "eps": 1e-4, "weight_decay": 0.1}
TOLERANCE = 1e-5  # of any weight; scape's AdamW and torch's round differently
DISTINCT = 100 * TOLERANCE  # another treatment of the delay must be at least this far off


class Run(NamedTuple):
    window: int
    steps: tuple[int, ...] = (1, 5)  # the pipeline drains after each of these
    stages: int = 4
    replicas: int = 1
    autocast: bool = False
    recompute: bool = False


def new_llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=32, num_hidden_layers=LAYERS, initializer_range=0.1, **sizes)
    return LlamaForCausalLM(config).to(machine.device())


def batches(replica):
    generator = torch.Generator().manual_seed(replica)
    while True:
        yield torch.randint(32, (2, 2, 8), generator=generator).to(machine.device()).unbind()


def stage_of(name, stages):
    if "layers" in name:
        return int(name.split(".")[2]) * stages // LAYERS
    return 0 if "embed" in name else stages - 1


def serial(run, backward_sees="new"):
    """The uncut model takes one micro-batch after the other, with weights from their history.

    Micro-batch m has its backward pass after m // a steps, and its forward pass at stage s when
    N - 1 - s fewer backward passes have been. `backward_sees` the "new" weights, the "old" ones,
    "old matrices" and new norms, or new weights and activations "recomputed" with them.
    """
    llama, a = new_llama(), run.window
    weights, optimizer = (
        dict(llama.named_parameters()),
        torch.optim.AdamW(llama.parameters(), **ADAMW),
    )
    stage = {name: stage_of(name, run.stages) for name in weights}
    streams, losses = [batches(replica) for replica in range(run.replicas)], []

    def use(versions):
        for name, version in versions.items():
            weights[name].data.copy_(history[version][name])  # unnoticed by autograd

    def forward(tokens, targets, on_output):
        parts = [llama.model.embed_tokens, *llama.model.layers]
        hooks = [part.register_forward_hook(on_output) for part in parts]
        with torch.autocast(tokens.device.type, torch.bfloat16, enabled=run.autocast):
            logits = llama(tokens, use_cache=False).logits
        for hook in hooks:
            hook.remove()
        return torch.nn.functional.cross_entropy(logits.float().view(-1, 32), targets.view(-1))

    def remember(part, _, output):
        outputs[part] = output.detach()

    def substitute(part, _, output):
        output.data.copy_(outputs[part])

    for steps in run.steps:
        history, outputs = [{name: w.detach().clone() for name, w in weights.items()}], {}
        for m in range(steps * a):
            new = dict.fromkeys(weights, m // a)
            for batch in map(next, streams):
                use({name: max(0, m - (run.stages - 1 - s)) // a for name, s in stage.items()})
                loss = forward(*batch, remember)
                if backward_sees == "old matrices":
                    use({name: v for name, v in new.items() if weights[name].dim() == 1})
                elif backward_sees != "old":
                    use(new)
                if backward_sees == "recomputed":
                    loss = forward(*batch, substitute)
                (loss / a / run.replicas).backward()
                losses.append(loss.item())
            if (m + 1) % a == 0:
                use(new)
                for s in range(run.stages):
                    own = [w for name, w in weights.items() if stage[name] == s]
                    torch.nn.utils.clip_grad_norm_(own, MAX_NORM)
                optimizer.step()
                optimizer.zero_grad()
                history.append({name: w.detach().clone() for name, w in weights.items()})
    return llama.state_dict(), torch.tensor(losses).view(-1, a, run.replicas).mean(1)[:, 0]


def live_objects(stage):
    """Tensors and their bytes, and the entries of the stage's containers."""
    gc.collect()
    tensors = [x for x in gc.get_objects() if type(x) is torch.Tensor]
    entries = sum(len(x) for x in vars(stage).values() if isinstance(x, (dict, list)))
    return len(tensors), sum(t.nbytes for t in tensors), entries


def pipelined(_, run, count_objects_at=()):
    mesh = init_device_mesh(machine.device().type, (run.replicas, run.stages))
    (replica, index), llama = mesh.get_coordinate(), new_llama()
    if run.recompute:
        llama.gradient_checkpointing_enable({"use_reentrant": False})
    module = LlamaStage(llama, index, run.stages, run.autocast)
    stage = PipelineStage(module, index, run.stages, machine.device(), group=mesh.get_group(1))
    schedule = SchedulePACI(stage, run.window, next_token_loss)
    if run.autocast:  # bfloat16 would magnify the rounding of another optimizer
        optimizer = torch.optim.AdamW(module.parameters(), **ADAMW)
    else:
        warnings.filterwarnings("ignore", "scape: max_grad_norm and skipped steps do not cover")
        dense = {"density": 1.0, "wire": "float32", "max_grad_norm": MAX_NORM}
        optimizer = scape.SparseAdamW(
            module.parameters(), **ADAMW, **dense, process_group=mesh.get_group(0), model=module
        )
    losses, drifts, objects, stream = [], [], [], batches(replica)

    def measure_drift(_, __, output):
        at_forward = len(losses)
        output.register_hook(lambda _: drifts.append(len(losses) - at_forward))

    module.register_forward_hook(measure_drift)
    for steps in run.steps:
        for loss in schedule.windows(stream, steps):
            if run.autocast:
                torch.nn.utils.clip_grad_norm_(module.parameters(), MAX_NORM)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss if loss is None else loss.item())
            if len(losses) in count_objects_at:
                objects.append(live_objects(stage))
    drift = max(drifts), schedule.max_drift, schedule.drift_bound
    return {"weights": module.state_dict(), "losses": losses, "drift": drift, "objects": objects}


def compared(folder, run, *treatments):
    """Rank i also computes the reference for treatment i, on its own device."""
    result, rank = pipelined(folder, run), dist.get_rank()
    return {
        **result,
        "reference": serial(run, treatments[rank]) if rank < len(treatments) else None,
    }


def expect_reference(launch, run, right, *wrong):
    ranks = launch(compared, run, right, *wrong, count=run.stages * run.replicas)
    weights = {name: w for rank in ranks for name, w in rank["weights"].items()}
    references = [rank["reference"] for rank in ranks if rank["reference"]]
    gaps = [max((weights[k] - w).abs().max().item() for k, w in r.items()) for r, _ in references]
    print(run, dict(zip((right, *wrong), gaps)))
    assert gaps[0] < TOLERANCE
    assert all(gap > DISTINCT for gap in gaps[1:])
    assert ranks[run.stages - 1]["losses"] == pytest.approx(references[0][1].tolist(), abs=1e-5)
    for s, rank in enumerate(ranks[: run.stages]):
        assert rank["drift"] == (math.ceil((run.stages - 1 - s) / run.window),) * 3


@pytest.mark.parametrize("window", [2, *(pytest.param(a, marks=pytest.mark.slow) for a in (1, 4))])
def test_four_stages_equal_the_serial_reference_and_not_weight_stashing(launch, window):
    expect_reference(launch, Run(window), "new", "old")


@pytest.mark.core
def test_two_dense_replicas_equal_the_serial_reference(launch):
    expect_reference(launch, Run(1, stages=2, replicas=2), "new", "old")


@pytest.mark.slow
def test_one_stage_has_no_delay(launch):
    expect_reference(launch, Run(2, stages=1, replicas=2), "old")


@pytest.mark.slow
def test_autocast_keeps_the_old_matrices_for_the_backward_pass(launch):
    expect_reference(launch, Run(2, autocast=True), "old matrices", "old")


@pytest.mark.slow
def test_activation_checkpointing_recomputes_with_the_new_weights(launch):
    expect_reference(launch, Run(2, recompute=True), "recomputed", "new", "old")


@pytest.mark.slow
def test_memory_does_not_grow(launch):
    for rank in launch(pipelined, Run(2, steps=(36,)), (6, 30), count=4):
        early, late = rank["objects"]
        assert early == late and early[0] > 0
