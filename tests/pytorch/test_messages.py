# SPDX-License-Identifier: Apache-2.0
"""Error messages say what happened."""

from unittest import mock

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import mlp, ours, train
from scape._comm.consistency import expect_agreement
from scape._comm.failures import is_peer_lost
from scape._comm.lifeline import Lifeline
from torch import nn

# Messages of torch, gloo and NCCL, with what scape has to make of them.
FAILURES = {
    "CUDA error: misaligned address": "CUDA has failed on this rank",
    "CUDA error: the launch timed out and was terminated": "CUDA has failed on this rank",
    "NCCL error, ncclUnhandledCudaError: Call to CUDA function failed.": "CUDA has failed",
    "NCCL error, ncclUnhandledCudaError: Cuda failure 2 'out of memory'": "no memory left",
    "NCCL error, ncclInvalidUsage: Duplicate GPU detected": "a collective has failed on this rank",
    "Invalid scalar type": "a collective has failed on this rank",
    "NCCL error, ncclRemoteError: remote process exited": "another rank is gone or late",
    "Watchdog caught collective operation timeout": "another rank is gone or late",
    "Timed out waiting 1000ms for recv operation to complete": "another rank is gone or late",
    "Connection closed by peer": "another rank is gone or late",
}


@on_ranks(1)
def test_only_a_lost_rank_is_blamed_on_another_rank():
    for text, cause in FAILURES.items():
        model = mlp()
        optimizer = ours(model)
        failing = mock.patch.object(dist, "all_reduce", side_effect=RuntimeError(text))
        with failing, pytest.raises(RuntimeError) as caught:
            train(model, optimizer, 1)
        message = str(caught.value)
        assert cause in message and text in message and message.count("scape") == 1, message
        assert ("another rank" in message) == ("another rank" in cause)


def test_what_scape_knows_counts_before_the_text():
    text, lifeline = "CUDA error: unknown", Lifeline()
    assert is_peer_lost(dist.DistNetworkError(text), lifeline)
    assert not is_peer_lost(RuntimeError(text), lifeline)
    lifeline.cut("of a test")
    assert is_peer_lost(RuntimeError(text), lifeline)
    for kind in ValueError, torch.cuda.OutOfMemoryError:
        assert not is_peer_lost(kind("Connection closed by peer"))
    assert not is_peer_lost(RuntimeError("DataLoader timed out"), from_script=True)


@on_ranks(2)
def test_an_error_has_one_prefix():
    prefixes = "", "scape: ", "scape, rank 1: ", "scape::a::b: ", "scape::load [rank 1 of 2]: "
    for prefix in prefixes:
        error = RuntimeError(f"{prefix}bad: use scape.GradScaler") if dist.get_rank() else None
        with pytest.raises(ValueError) as caught:
            expect_agreement([None], {}, error)
        assert str(caught.value) == "scape, rank 1: bad: use scape.GradScaler"
    with pytest.raises(ValueError, match="density") as caught:
        ours(mlp(), density=2.0)
    assert str(caught.value).count("scape") == 1


@on_ranks(2)
def test_a_disagreement_is_a_sentence():
    rank = dist.get_rank()

    def message(model, **options):
        with pytest.raises(ValueError) as caught:
            ours(model.to(machine.device()), **options)
        return str(caught.value).removeprefix("scape, rank 1: ")

    longer, with_buffer = nn.Linear(2, 2, bias=bool(rank)), nn.Linear(2, 2)
    with_buffer.register_buffer("mask", torch.ones(2, dtype=torch.int32 if rank else torch.int64))
    found = [
        message(mlp(), lr=rank / 2),
        message(mlp(), wire="float8" if rank else "float4"),
        message(nn.Linear(2, 2 + rank)),
        message(longer),
        message(with_buffer),
        message(mlp().double() if rank else mlp()),
    ]
    assert found == [
        "lr of group 0 is 0.5, which differs from 0.0 on rank 0",
        "wire is float8, which differs from float4 on rank 0",
        "the trained parameter 'weight' is number 0, with shape (3, 2) in float32, which differs "
        "from number 0, with shape (2, 2) in float32 on rank 0",
        "the trained parameter 'bias' exists here and not on rank 0",
        "the shared buffer or untrained parameter 'mask' is number 0, with shape (2,) in int32, "
        "which differs from number 0, with shape (2,) in int64 on rank 0",
        "parameter '0.weight' is torch.float64, expected float32, bfloat16 or float16",
    ]
