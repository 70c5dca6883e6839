# SPDX-License-Identifier: Apache-2.0
"""What a restart on other replicas reads from the files, and the option save_mean_residual."""

from collections import Counter
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from saved_jobs import (
    HALVES,
    LAST,
    NODES,
    OVERLAP,
    Job,
    Saved,
    by_tensor,
    expect_equal,
    write_rank_files,
)
from scape import _core
from scape._state.stored import Stored

RESIDUAL = "residual"
MEAN = {"save_mean_residual": True}
WAYS = ("dcp", "rank files")
N = 1 << 16
MATRIX = {"matrix": (256, N // 256)}


def write(folder, optimizer):
    """Returns the index of the rank files."""
    dcp.save({"optimizer": optimizer}, checkpoint_id=folder / "dcp")
    return write_rank_files(optimizer, folder)


def read(folder, index, way, optimizer):
    if way == "dcp":
        dcp.load({"optimizer": optimizer}, checkpoint_id=folder / "dcp")
    else:
        optimizer.load_state_dict(index)


def record_of(optimizer):
    return optimizer.state_dict()["state"][0]["scape"][str(dist.get_rank())].numpy().tobytes()


def save_a_matrix(folder, checksums):
    job = Job(shapes=MATRIX)
    for step in range(3):
        job.step(100 * step + dist.get_rank())
    state = job.optimizer.state_dict()
    if not checksums:  # as earlier releases saved it
        del state["state"][0]["scape"][f"{dist.get_rank()}-checksums"]
    with mock.patch.object(job.optimizer, "state_dict", return_value=state):
        index = write(folder, job.optimizer)
    return index, by_tensor(job.optimizer), record_of(job.optimizer)


def count_reads(folder, index, expected):
    """For each way: the floats by old rank and section, the shard's length, and the bytes."""
    found = []
    for way in WAYS:
        optimizer, elements, sizes = Job(shapes=MATRIX).optimizer, Counter(), []

        def open_record(read, *args, counts=elements, original=_core.Record):
            header = {"sections": {}}

            def counted(begin, end):
                for name, (offset, size) in header["sections"].items():
                    if offset <= begin < offset + size:
                        counts[header["rank"], name] += (end - begin) // 4
                return read(begin, end)

            record = original(counted, *args)
            header.update(record.header())
            return record

        def get(stored, part, sizes=sizes, original=Stored.__getitem__):
            sizes.append(len(data := original(stored, part)))
            return data

        with mock.patch.object(_core, "Record", open_record):  # noqa: SIM117
            with mock.patch.object(Stored, "__getitem__", get):
                read(folder, index, way, optimizer)
        expect_equal(by_tensor(optimizer), expected)
        shard = len(optimizer._replica.parameter_sets[0].engine.first_moment)
        found.append((elements, shard, sum(sizes)))
    return found


@pytest.mark.parametrize("before, after", [(3, 2), pytest.param(2, 3, marks=pytest.mark.slow)])
def test_a_residual_has_one_reader_and_a_rank_reads_only_its_range(
    ranks, tmp_path, monkeypatch, before, after
):
    monkeypatch.setattr("scape._state.record.BLOCK_BYTES", 256)
    index, expected, _ = ranks(before, save_a_matrix, tmp_path, True)[0]
    for rank, ways in enumerate(ranks(after, count_reads, tmp_path, index, expected)):
        for elements, shard, size in ways:
            residuals = {old: n for (old, name), n in elements.items() if name == RESIDUAL}
            assert residuals == dict.fromkeys(range(rank, before, after), N)
            assert sum(elements[old, "first moment"] for old in range(before)) == shard
            needed = 4 * N * len(residuals) + 14 * shard
            assert needed <= size < needed + 1.5 * N  # for masks, headers and checksums


def refuse_corrupt_files(folder, index, expected, record, sections):
    """`record` is that of old rank 1."""
    job, twin = Job(shapes=MATRIX), Job(shapes=MATRIX)
    for each in job, twin:
        each.step(dist.get_rank())
    for way, file in zip(WAYS, [folder / "dcp" / "__1_0.distcp", folder / "state.rank-1-of-3"]):
        intact = file.read_bytes()
        for section in sections:
            at = intact.index(record) + record.index(section.encode()) + 5000
            replace(file, intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])
            with pytest.raises(ValueError, match="corrupt in the entry '1': .*checksum"):
                read(folder, index, way, job.optimizer)
            assert record_of(job.optimizer) == record_of(twin.optimizer)
        replace(file, intact)
    for each in job, twin:
        each.step(dist.get_rank())
    assert torch.equal(job.model["matrix"], twin.model["matrix"])
    read(folder, index, "dcp", job.optimizer)
    expect_equal(by_tensor(job.optimizer), expected)


def replace(file, content):
    dist.barrier()
    if dist.get_rank() == 0:
        file.write_bytes(content)
    dist.barrier()


@pytest.mark.parametrize("checksums", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_corrupt_range_is_refused_by_name_and_changes_nothing(
    ranks, tmp_path, monkeypatch, checksums
):
    monkeypatch.setattr("scape._state.record.BLOCK_BYTES", 256)
    saved = ranks(3, save_a_matrix, tmp_path, checksums)[1]
    sections = [RESIDUAL, "second moment", *["masks"] * checksums]  # else compared between records
    ranks(2, refuse_corrupt_files, tmp_path, *saved, sections)


def save_the_mean(folder, options):
    saved = Saved(partial(write, folder), **MEAN, **options)
    saved.expect_in(saved.own, **options)
    load_the_mean(folder, saved, options)
    return saved


def load_the_mean(folder, saved, options):
    for way in WAYS:
        saved.expect_in(partial(read, folder, saved.written, way), **options)
    saved.expect_in(saved.whole, **options)


@pytest.mark.parametrize(
    "before, old, after, new",
    [
        (2, {**OVERLAP, **HALVES}, 3, MEAN),
        pytest.param(3, {"lag": 2}, 2, {"lag": 2, **OVERLAP, **HALVES}, marks=pytest.mark.slow),
        pytest.param(4, {**NODES, **OVERLAP}, 3, LAST, marks=pytest.mark.slow),
        pytest.param(4, NODES, 6, {"ranks_per_node": 3}, marks=pytest.mark.slow),
        pytest.param(2, NODES, 1, {}, marks=pytest.mark.slow),
    ],
)
def test_the_mean_loads_on_any_replicas(ranks, tmp_path, before, old, after, new):
    saved = ranks(before, save_the_mean, tmp_path, old)[0]
    ranks(after, load_the_mean, tmp_path, saved, new)


@on_ranks(2)
def test_saving_the_mean_follows_the_steps_and_changes_no_bit():
    job, twin = Job(shapes=MATRIX, **MEAN), Job(shapes=MATRIX)
    for step in range(3):
        for each in job, twin:
            each.step(100 * step + dist.get_rank())
        state = job.own_state()
        if dist.get_rank() == 0:  # all have asked since the step, so this is no collective
            assert len(record_of(job.optimizer)) < len(record_of(twin.optimizer)) - 1.9 * N
    assert torch.equal(job.model["matrix"], twin.model["matrix"])
    expected = by_tensor(twin.optimizer)
    twin.optimizer.load_state_dict(state)
    expect_equal(by_tensor(twin.optimizer), expected)

    with pytest.raises(ValueError, match="save_mean_residual is 1, expected True or False"):
        Job(save_mean_residual=1)
    with pytest.raises(ValueError, match="rank 1: .*save_mean_residual"):
        Job(save_mean_residual=dist.get_rank() == 0)
