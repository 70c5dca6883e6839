# SPDX-License-Identifier: Apache-2.0
"""Under every framework: bytes, agreement with DDP + AdamW + clipping, and resuming."""

from __future__ import annotations

import math

import machine
import pytest
import workload as w
from reference import equal_on_all_ranks
from scripts import SCRIPTS


def distance(a, b):
    return (a.weights() - b.weights()).abs().max().item()


def relative_distance(run, reference):
    moved = (reference.weights() - reference.initial).norm()
    return ((run.weights() - reference.weights()).norm() / moved).item()


def counted(script, run):
    with run.traffic:
        return script(run)


def compare(folder, script, variant):
    ddp = counted(script, w.Run(folder / "ddp", None, variant))
    dense = w.Run(folder / "dense", w.DENSE, variant)
    shadow = w.Shadow(dense)
    script(dense)
    assert dense.lrs == ddp.lrs
    assert min(shadow.norms) > w.MAX_NORM
    assert dense.norms == pytest.approx(shadow.norms, rel=1e-5)

    # Without overlap, a mask's bytes always count for the step that made it.
    options = {**w.NO_RECIPE, "overlap_masks": False}
    sparse = counted(script, w.Run(folder / "sparse", options, variant))
    assert sparse.densities[w.STEPS // 4 - 2] > 0.15 > sparse.densities[w.STEPS // 4]
    assert equal_on_all_ranks(sparse.weights())
    resumed = w.Run(folder / "resumed", w.NO_RECIPE, variant, resume=sparse.folder)
    true_norms = w.Shadow(resumed).norms
    script(resumed)
    assert resumed.norms == pytest.approx(true_norms, rel=0.12)  # four standard errors
    assert resumed.lrs == sparse.lrs[w.SAVED_STEP :]
    switched = script(w.Run(folder / "switched", w.DENSE, variant, resume=ddp.folder))
    return {
        "bytes": max(a / b for a, b in zip(sparse.bytes_per_step(), ddp.bytes_per_step())),
        "ddp": distance(dense, ddp),
        "switched": distance(switched, ddp),
        "relative": max(relative_distance(run, ddp) for run in (dense, switched)),
        "shadow": shadow.distance(),
        "resumed": distance(resumed, sparse),
    }


FURTHER = [
    pytest.param(v, marks=pytest.mark.slow) for v in ("lora", "bf16-autocast", "bf16-weights")
]


@pytest.mark.parametrize("variant", [pytest.param("float32", marks=pytest.mark.core), *FURTHER])
@pytest.mark.parametrize("framework", SCRIPTS)
def test_bytes_weights_and_resume(launch, record_property, framework, variant):
    ranks = launch(compare, SCRIPTS[framework], variant)
    result = {name: max(rank[name] for rank in ranks) for name in ranks[0]}
    record_property(
        f"{framework}, {variant}",
        "{bytes:.2%} of DDP's bytes; at density 1 {ddp:.1e} from DDP's weights ({switched:.1e} "
        "from its checkpoint, {relative:.1e} of the distance moved) and {shadow:.1e} from AdamW "
        "on the same gradients; resumed {resumed:g}".format(**result),
    )
    # DDP sends bfloat16 gradients for bfloat16 weights, which halves its bytes and not scape's.
    if not machine.emulated():  # where the model is smaller than a step's fixed bytes
        assert result["bytes"] <= (0.06 if variant == "bf16-weights" else 0.03)
    assert result["resumed"] == 0
    assert result["shadow"] <= 1e-6
    if variant.startswith("bf16"):
        # One weight that is rounded to the other bfloat16 neighbour changes all later gradients.
        # With bfloat16 weights, DDP + AdamW also lacks master copies.
        assert result["relative"] <= (0.2 if variant == "bf16-weights" else 0.02)
    else:
        assert max(result["ddp"], result["switched"]) <= 1e-6


def overflow_on_one_rank(folder, script):
    ddp, dense = (
        script(w.Run(folder / name, scape, "fp16-scaler", overflow_at=3))
        for name, scape in (("ddp", None), ("dense", w.DENSE))
    )
    assert dense.scaler.get_scale() == ddp.scaler.get_scale() == 512
    assert dense.lrs == ddp.lrs
    assert equal_on_all_ranks(dense.weights())
    if script is not SCRIPTS["Lightning"]:  # which advances its schedule anyway
        assert dense.lrs[3] == dense.lrs[4]
    assert not math.isfinite(dense.norms[3])
    assert dense.norms[4:] == pytest.approx(ddp.norms[4:], rel=1e-2)
    assert relative_distance(dense, ddp) <= 0.01


@pytest.mark.slow
@pytest.mark.parametrize("framework", SCRIPTS)
def test_float16_overflow_skips_the_step_on_all_ranks(launch, framework):
    launch(overflow_on_one_rank, SCRIPTS[framework])
