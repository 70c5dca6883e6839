# SPDX-License-Identifier: Apache-2.0
"""A save as DDP scripts make it gives a state that resumes, or raises."""

import io
import pickle
from functools import partial

import machine
import pytest
import torch
import torch.distributed as dist
from checkpointed import Job, are_equal
from forking import on_ranks
from scape._state import lone_saves
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)

pytestmark = pytest.mark.gloo_only("the ranks meet in the store")
FULL = StateDictOptions(full_state_dict=True)


@on_ranks(2)
def test_a_rank_alone_cannot_save_its_part(tmp_path):
    lone_saves.PATIENCE_SECONDS = 0.2
    job = Job(tmp_path).train(0, 3)
    if dist.get_rank() == 0:
        torch.save("the last checkpoint", file := tmp_path / "checkpoint.pt")
        for save in partial(torch.save, f=file), pickle.dumps:
            with pytest.raises(RuntimeError, match="only 1 of 2 ranks have saved their state_dict"):
                save({"optimizer": job.optimizer.state_dict()})
        assert torch.load(file) == "the last checkpoint"
        with pytest.raises(RuntimeError, match="only 1 of 2 ranks have asked for full_state_dict"):
            get_optimizer_state_dict(job.model, job.optimizer, options=FULL)
    dist.barrier()
    state = job.train(3, 4).optimizer.state_dict()
    if dist.get_rank() == 1:
        parts = state["state"][0]["scape"]
        with pytest.raises(RuntimeError, match="only 1 of 2 ranks have saved their state_dict"):
            torch.save(type(parts)({**parts}), tmp_path / "part.pt")  # as Accelerate rebuilds it
        assert torch.load(tmp_path / "part.pt").keys() == parts.keys()
    dist.barrier()
    lone_saves.PATIENCE_SECONDS = 60
    for _ in range(2):
        torch.save(job.train(3, 4).optimizer.state_dict(), io.BytesIO())


@pytest.mark.parametrize(
    ("offloads", "consolidates"), [(False, False), (True, False), (False, True)]
)
@on_ranks(2)
def test_a_full_state_dict_is_whole(tmp_path, offloads, consolidates):
    job = Job(tmp_path).train(0, 3)
    if consolidates:
        job.optimizer.consolidate_state_dict()
    options = StateDictOptions(full_state_dict=True, cpu_offload=offloads)
    state = get_state_dict(job.model, job.optimizer, options=options)
    if dist.get_rank() == (0 if offloads or consolidates else 1):
        torch.save(state, tmp_path / "full.pt")
    dist.barrier()
    resumed, (weights, moments) = Job(tmp_path), torch.load(tmp_path / "full.pt", weights_only=True)
    if offloads and dist.get_rank():
        weights, moments = {}, {}
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=offloads)
    set_model_state_dict(resumed.model, weights, options=options)
    set_optimizer_state_dict(resumed.model, resumed.optimizer, moments, options=options)
    resumed.noise.set_state(job.noise.get_state())
    assert are_equal(resumed.train(3, 5).final_weights(), job.train(3, 5).final_weights())


@machine.fsdp2_averages
@on_ranks(2)
def test_a_split_model_has_no_full_state_dict(tmp_path):
    job = Job(tmp_path, sharded=True).train(0, 1)
    with pytest.raises(RuntimeError, match="different parts of the model"):
        get_state_dict(job.model, job.optimizer, options=FULL)
