# SPDX-License-Identifier: Apache-2.0
"""Each patch of torch is installed, is reached by torch's public calls, and warns if it cannot be.

What the patches then do is tested with their features.
"""

import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from reference import batch, loss, mlp, no_warning, one_warning, ours
from scape._comm import topology
from scape._comm.script_collectives import guard_script_collectives
from scape._torch import c10d, patches
from scape._torch.patches import Patch
from torch.distributed.checkpoint.state_dict import (
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

CPU = torch.device("cpu")


def reload(model):
    dcp.save(model.state_dict(), checkpoint_id="saved")
    dcp.load(model.state_dict(), checkpoint_id="saved")


def reload_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters())
    set_optimizer_state_dict(model, optimizer, get_optimizer_state_dict(model, optimizer))


def reentrant_forward(model):
    checkpoint(model, batch(0).requires_grad_(), use_reentrant=True)


# A function of scape's, and a call that must reach it.
CASES = {
    Patch.CLIP: ("_clip", lambda m: clip_grad_norm_(m.parameters(), 1)),
    Patch.RUN_BACKWARD: ("_run_backward", lambda m: loss(m, 0).backward()),
    Patch.MODULE_ZERO_GRAD: ("_zero_grad", lambda m: m.zero_grad()),
    Patch.REGISTER_HOOK: (
        "_register_hook",
        lambda m: m[0].bias.register_post_accumulate_grad_hook(id),
    ),
    Patch.GRAD: ("read", lambda m: m[0].bias.grad),
    Patch.FUNCTION_NODE: ("_note_node", reentrant_forward),
    Patch.COMPILE: ("_compile", lambda m: torch.compile(m, backend="eager")(batch(0))),
    Patch.SHUTDOWN: ("_end_tails", lambda _: dist.destroy_process_group(dist.new_group())),
    Patch.SPLIT: ("_split_group", lambda _: dist.split_group(split_ranks=[[0, 1]])),
    Patch.PLANNER: ("_set_up_planner", reload),
    Patch.READER: ("_read_data", reload),
    Patch.FULL_STATE: ("_get_full_state", reload_optimizer),
    Patch.SET_STATE: ("_set_full_state", reload_optimizer),
    Patch.SAVE: ("_save", lambda m: torch.save(m.state_dict(), "saved.pt")),
    Patch.ASYNC_SAVE: (
        "_execute_save",
        lambda m: dcp.async_save(m.state_dict(), checkpoint_id="saved").result(),
    ),
    Patch.COLLECTIVES: (
        "_start_collective",
        lambda _: (guard_script_collectives(), dist.barrier()),
    ),
    Patch.GROUP_NAME: ("fixed_name", lambda _: topology.subgroup(dist.group.WORLD, [0], CPU)),
}


@pytest.fixture(params=Patch, ids=lambda patch: patch.name)
def patch(request):
    return request.param


def functions_reached_by(call):
    reached = set()

    def note(frame, *_):
        if str(frame.f_globals.get("__name__")).startswith("scape."):
            reached.add(frame.f_code.co_name)

    with no_warning():
        optimizer = ours(mlp(), overlap_backward=True, buckets=4, delay=1, delay_start=1)
    sys.settrace(note)
    call(mlp())
    sys.settrace(None)
    del optimizer
    return reached


@pytest.mark.gloo_only("the patches do not depend on the device")
def test_torch_reaches_it(ranks, patch, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    function, call = CASES[patch]
    if patch is Patch.SPLIT and not c10d.SPLITS_GLOO:
        pytest.skip("this torch cannot split gloo's groups")
    # A single rank has no connections, and so no ports to reopen.
    assert function in ranks(1 + (patch is Patch.SPLIT), functions_reached_by, call)[0]


def test_a_missing_target_warns_once(patch, request):
    patches.find.cache_clear()
    request.addfinalizer(patches.find.cache_clear)
    missing = mock.patch("pkgutil.resolve_name", side_effect=AttributeError)
    with missing, one_warning(*patch.value), patches.replaced(patch, None):
        assert not patches.wrap(patch, lambda: None)
