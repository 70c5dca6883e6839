# SPDX-License-Identifier: Apache-2.0
"""delay=1 under Megatron."""

import os
from functools import partial

import machine
import on_cpu
import pytest
import torch.distributed as dist
from forking import on_ranks
from megatron.core.dist_checkpointing import load_tensors_metadata
from scape.integrations.megatron import get_megatron_optimizer
from small_gpt import EXPERTS, OVERLAP, Run, start

pytestmark = pytest.mark.slow
PLAIN = {"density": 0.1, "ramp_steps": 2, "delay": 0}  # or a load would keep the saved delay
DELAYED = {**PLAIN, "delay": 1}


def shapes(folder):
    return {key: each.global_shape for key, each in load_tensors_metadata(str(folder)).items()}


def restarts(folder, layout, options):
    start(**layout)
    make, idle, busy = partial(Run, **options), folder / "idle", folder / "in flight"
    run = make(DELAYED).train(2).save(idle).train(1).save(busy)
    assert shapes(idle) == shapes(busy)  # Megatron may reuse the plan of a save
    plain = make(PLAIN).load(idle).train(1)
    assert make(PLAIN).load(busy).distance(plain) == 0 < run.distance(plain)
    assert make(DELAYED).load(busy).train(2).distance(run.train(2)) == 0
    with pytest.raises(RuntimeError, match=r"call deliver\(\)"):
        run.optimizer.reload_model_params()
    run.optimizer.deliver()
    assert run.copies_are_equal() and run.optimizer.optimizer.report()["step"] == 4


def test_restarts_with_and_without_the_delay(ranks, tmp_path):
    ranks(2, restarts, tmp_path, {}, {"ddp": OVERLAP, "bf16": True})


@pytest.mark.gloo_only("tests/pytorch has damping on GPUs")
@on_ranks(4)
def test_damping_is_switched_on_and_resumes(tmp_path):
    start(tp=2)
    make, damped = partial(Run, ddp=OVERLAP, bf16=True), {"damping": 8, "delay": 1}
    make(PLAIN).train(1).save(tmp_path / "plain")
    run = (
        make(damped)
        .load(tmp_path / "plain")
        .save(tmp_path / "idle")
        .train(3)
        .save(tmp_path / "busy")
    )
    assert shapes(tmp_path / "idle") == shapes(tmp_path / "busy")
    resumed = make({"delay": 1}).load(tmp_path / "busy")  # damps by default
    for each in run, resumed:
        each.train(2).optimizer.deliver()
    assert resumed.distance(run) == 0 and run.copies_are_equal()


def load_alone(folder):
    start(pp=2)
    return [Run(PLAIN).load(folder / name).train(1).taken for name in ("idle", "in flight")]


@pytest.mark.gloo_only("GPUs have shorter cases, since they may be emulated")
def test_stages_and_fewer_replicas(ranks, tmp_path):
    ranks(4, restarts, tmp_path, {"pp": 2}, {})
    assert ranks(2, load_alone, tmp_path)[0] == [True, True]


@pytest.mark.gloo_only("GPUs have shorter cases, since they may be emulated")
def test_experts_on_one_stage(ranks, tmp_path):
    options = {**EXPERTS, "moe_layer_freq": [0, 1], "ddp": OVERLAP}
    ranks(4, restarts, tmp_path, {"pp": 2, "ep": 2}, options)


def pretrain(main):
    from megatron.training import training

    device, made = machine.device().index or 0, []
    os.environ.update(RANK=str(dist.get_rank()), WORLD_SIZE="2", LOCAL_RANK=str(device))

    def build(*args, **kwargs):
        made.append(get_megatron_optimizer(*args, **kwargs, scape=DELAYED))
        return made[0]

    training.get_megatron_optimizer = build
    main("--train-iters", "5", "--bf16")
    return made[0].optimizer.report()["step"]


@pytest.mark.gloo_only("the end of the loop does not depend on the device")
def test_megatron_lm_delivers_its_last_step(ranks):
    with on_cpu.importing():
        import pretrain_bytes
    assert ranks(2, pretrain, pretrain_bytes.main) == [4, 4]
