# SPDX-License-Identifier: Apache-2.0
"""Stored states lose their placeholders when they load, and old pickles find their classes."""

import json
import pickle
import runpy
import zlib

import numpy as np
import pytest
import released_runs as released
import scape
import torch
import torch.distributed as dist
from released_runs import FIXTURES
from scape._state.format import read_notes
from scape._state.local import OverwriteWarning
from test_released_runs import Job

pytestmark = [
    pytest.mark.gloo_only("the releases recorded these runs on CPUs"),
    pytest.mark.filterwarnings("ignore:scape. the rank-local", "ignore:optimizer contains a param"),
]
# torch 2.16 wrote the folders, and earlier versions cannot read them.
SOURCES = ["consolidated.pt", *(["dcp"] if torch.__version__ >= "2.16" else [])]


def kept_placeholders(case):
    run = runpy.run_path(str(FIXTURES / "generate_placeholders.py"))
    saved = torch.load(FIXTURES / "eb4fdb1" / "pytorch" / f"{case}.pt")
    model, optimizer = run["start"](case)
    memory = optimizer.memory()
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    assert optimizer.memory() == memory
    got, want = run["delivered"](model, optimizer), saved["expected"][dist.get_rank() % 2]
    torch.testing.assert_close(got, want, rtol=0, atol=0)
    run["train"](model, optimizer, 2)
    optimizer.deliver()
    assert optimizer.report()["step"] == 44


@pytest.mark.parametrize("case, count", [("twice", 2), ("twice", 3), ("ignored", 2)])
def test_placeholders_that_a_later_release_kept_are_dropped(ranks, case, count):
    ranks(count, kept_placeholders, case)


def synced_parameters_become_rank_local(name, source, rank_local):
    job, synced = Job(name, rank_local=rank_local), Job(name)
    job.load(source)
    synced.load(source)
    for key, values in released.moments(synced.optimizer).items():
        assert values.any()
        np.testing.assert_array_equal(released.moments(job.optimizer)[key], values, key)
    job.train(range(30, 32))
    assert job.optimizer.report()["step"] == 31


@pytest.mark.parametrize("rank_local", [["0.weight"], ["1.weight"], ["*"]], ids=str)
@pytest.mark.parametrize("run, count", [("float32", 2), ("float32", 1), ("hierarchical", 4)])
def test_rank_local_parameters_keep_the_moments_that_0_3_synced(ranks, run, count, rank_local):
    name = f"90aeb4c/pytorch/{run}"
    for source in SOURCES:
        ranks(count, synced_parameters_become_rank_local, name, source, rank_local)


def a_whole_set_is_unused():
    def start(**options):
        conv = torch.nn.Conv2d(3, 8, 3).to(torch.bfloat16, memory_format=torch.channels_last)
        model = torch.nn.Sequential(conv, torch.nn.Linear(8, 40))
        return scape.SparseAdamW(model.parameters(), model=model, density=1, **options)

    saved = start()
    for p in saved.param_groups[0]["params"]:
        p.grad = torch.randn_like(p)
    saved.step()
    state, key = saved.state_dict(), f"{dist.get_rank()}-notes"
    parts = state["state"][0]["scape"]
    notes = read_notes(parts[key])
    for each in notes["buckets"]:
        del each["starts"]  # as in 0.3
    parts[key] = torch.tensor([*zlib.compress(json.dumps(notes).encode())], dtype=torch.uint8)
    loaded = start(rank_local=["0.*"])
    loaded.load_state_dict(state)
    got, want = (each.adamw_state_dict()["state"] for each in (loaded, saved))
    torch.testing.assert_close(got, want, rtol=0, atol=0)


def test_rank_local_parameters_may_have_their_own_dtype_and_memory_format(ranks):
    ranks(2, a_whole_set_is_unused)


def other_shape():
    make = runpy.run_path(str(FIXTURES / "generate_pytorch.py"))["model_and_parameters"]
    model, _ = make("ignored")
    model[2].weight = torch.nn.Parameter(torch.zeros(8, 17))
    optimizer = scape.SparseAdamW(model.parameters(), model=model, density=1, wire="float32")
    for release in "ea9d5b1", "90aeb4c":
        saved = torch.load(FIXTURES / release / "pytorch" / "ignored.pt")
        with pytest.raises(ValueError, match=r"the state has '2\.weight' with another shape"):
            optimizer.load_state_dict(saved["optimizer"])


def test_a_placeholder_of_another_shape_is_refused(ranks):
    ranks(2, other_shape)


def test_the_hook_in_a_model_that_0_4a_pickled_loads():
    hook = pickle.loads(b"\x80\x02cscape.local_state\nOverwriteWarning\n)R.")
    assert isinstance(hook, OverwriteWarning)
