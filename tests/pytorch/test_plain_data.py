# SPDX-License-Identifier: Apache-2.0
"""What ranks receive from each other is data, and is never unpickled freely."""

import enum
import io
import json
import pickle
import tarfile
from fractions import Fraction

import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, mlp, ours, train
from scape._comm import collectives, plain
from scape._comm.communicator import Communicator
from scape._comm.host import mailbox
from scape._comm.journal import Started
from scape._state.geometry import Layout
from scape._step.replica import Status

VALUES = [
    [None, True, -(1 << 70), -0.0, float("nan"), float("inf"), "\udc80é", b"", b"\0\xff"],
    {(1, 2): {3}, None: frozenset(), 4: ["tuple", ()]},
    [np.float64(0.1), np.float32(0.1), np.int8(-3), torch.bfloat16],
    [torch.tensor(True), torch.ones(0, 2), torch.arange(6).bfloat16().view(2, 3).t()],
    [Started("all_gather", [1], [2]), Layout(["a"], [0], [1], [0, 1], 1), Status.LEFT],
    [ValueError("refused"), scape.PeerError("gone")],
]


def test_values_keep_their_types():
    assert repr(plain.decode(plain.encode(VALUES))) == repr(VALUES)
    with pytest.raises(TypeError, match="a function is not plain data"):
        plain.encode([mlp])


def test_a_message_without_tensors_is_only_text():
    for value in *VALUES[:3], *VALUES[4:], "PK":
        message = plain.encode(value)
        json.loads(message)
        assert repr(plain.decode(message)) == repr(value)


@pytest.mark.parametrize(
    "node",
    [
        ["record", "builtins", "print", []],
        ["record", "scape._comm.host.addresses", "Path", ["a"]],
        ["record", "scape._comm.host.addresses", "interfaces", []],
        ["record", "scape._comm.lifeline", "Lifeline", []],
        ["record", "scape._comm.journal", "Started", [1]],
        ["record", "this", "s", []],
        ["error", "print", "a"],
        ["error", "SystemExit", "a"],
        ["dtype", "load"],
        ["numpy", "12345678", "O", None],
        ["tensor", 1],
        ["bytes", 9],
        ["object", "00"],
        [],
    ],
    ids=str,
)
def test_a_message_names_only_records(node):
    with pytest.raises(ValueError, match="cannot be read"):
        plain.decode(plain.save_tensors((json.dumps(node), [torch.ones(1)])))


@pytest.mark.filterwarnings("ignore:.*TorchScript")
def test_other_bytes_are_refused():
    writer = torch.PyTorchFileWriter(script := io.BytesIO())
    writer.write_record("constants.pkl", "a", 1)
    writer.write_end_of_file()
    with tarfile.open(fileobj=(tar := io.BytesIO()), mode="w") as archive:
        archive.addfile(tarfile.TarInfo("pickle"))
    whole, of_class = plain.encode(VALUES), plain.save_tensors(("0", [Fraction(1, 3)]))
    files = [b"", whole[: len(whole) // 2], pickle.dumps(VALUES[0], 2), of_class]
    files += [script.getvalue(), tar.getvalue()]
    for file in files:
        with pytest.raises(ValueError, match="no archive of tensors"):
            plain.load_tensors(file)
    for file in *files, *map(plain.save_tensors, [None, ("[", []), (0, []), ("0", [0])]):
        with pytest.raises(ValueError, match="cannot be read"):
            plain.decode(file)


@pytest.mark.gloo_only
@pytest.mark.parametrize("has_mailbox", [True, False], ids=["mailbox", "ring"])
@on_ranks(3)
def test_objects_of_unequal_lengths(has_mailbox):
    mailbox.EAGER_BYTES = 4096
    if not has_mailbox:
        mailbox._mailboxes[dist.group.WORLD] = None
    every = [bytes(5000), VALUES, None]
    assert repr(collectives.objects_of(None, every[dist.get_rank()])) == repr(every)
    assert collectives.first_object(None, every[dist.get_rank()]) == every[0]
    dist.barrier()


class Phase(str, enum.Enum):
    EARLY, LATE = "early", "late"


class Rate(float):
    pass


@on_ranks(2)
def test_a_run_with_unusual_options_needs_no_pickle():
    pickle.loads = dist.distributed_c10d._unpickler = None
    model, rank = mlp(), dist.get_rank()
    optimizer = ours(model, max_grad_norm=Fraction(1, 2))
    (group,), phase = optimizer.param_groups, Phase.EARLY if rank else Phase.LATE
    group.update(lr=np.float64(0.01), phase=phase, phases=[phase], rate=Rate(rank), hook=mlp)
    group.update({7: rank, Rate: "a class as the key", "scale": torch.tensor(rank + 1.0)})
    train(model, optimizer, 1)
    optimizer.regroup(None)
    assert group["phase"] is group["phases"][0] is Phase.LATE and group["hook"] is mlp
    assert type(group["lr"]) is np.float64 and type(group["rate"]) is Rate
    assert (group["rate"], group[7], group["scale"], optimizer.max_grad_norm) == (0, 0, 1, 0.5)
    assert group.pop(Rate)
    optimizer.consolidate_state_dict()
    optimizer.load_state_dict(optimizer.state_dict())
    train(model, optimizer, 1)
    assert equal_on_all_ranks(model)


@pytest.mark.gloo_only("the limit does not depend on the device")
@on_ranks(2)
def test_a_message_beyond_the_limit_is_refused_before_it_is_received():
    comm = Communicator(None, torch.device("cpu"))
    if dist.get_rank() == 1:
        comm.gather_sizes(1 << 60)
        return
    with pytest.raises(ValueError, match=f"rank 1 has announced a message of {1 << 60} bytes"):
        comm.gather_objects(None)
