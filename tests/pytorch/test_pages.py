# SPDX-License-Identifier: Apache-2.0
"""Arrays in huge pages behave as torch's own."""

import io

import pytest
import torch
from scape._comm.pages import HUGE_PAGE_BYTES, host_copies, zero_bytes

CPU = torch.device("cpu")


@pytest.mark.parametrize("size", [0, 5, HUGE_PAGE_BYTES + 5])
def test_zero_bytes_are_zero_and_writable(size):
    memory = zero_bytes(size, CPU)
    assert memory.shape == (size,) and not memory.any()
    assert int(memory.add_(1).sum()) == size


def test_too_many_bytes_raise_as_in_torch():
    with pytest.raises(RuntimeError, match=f"cannot allocate {1 << 62} bytes"):
        zero_bytes(1 << 62, CPU)


def test_copies_are_saved_as_those_of_torch_are():
    matrix = torch.arange(12.0).view(3, 4)
    tensors = [torch.ones(3, dtype=torch.bool), matrix, matrix.T, matrix[:, ::2], matrix[:0]]
    tensors += [matrix[1, 1], matrix.bfloat16(), matrix.cfloat().conj(), matrix[0].expand(2, 4)]
    files = []
    for copies in host_copies(tensors), [each.to(CPU, copy=True) for each in tensors]:
        torch.save(copies, file := io.BytesIO())
        files.append(file.getvalue())
    assert files[0] == files[1]
    (copy,) = host_copies([matrix])
    matrix.zero_()
    assert int(copy.sum()) == 66 and host_copies([]) == []
