# SPDX-License-Identifier: Apache-2.0
"""Compares the example's RotatedAdam with scape::rotated_adam, which it compiles."""

import ctypes
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "examples" / "pytorch" / "paci"))

from rotated_adam import VARIANTS, RotatedAdam  # noqa: E402

EIGEN = Path(os.environ.get("EIGEN3_INCLUDE_DIR", "/usr/include/eigen3"))
pytestmark = pytest.mark.skipif(not EIGEN.is_dir(), reason="needs Eigen; set EIGEN3_INCLUDE_DIR")


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    library = tmp_path_factory.mktemp("rotated_adam") / "reference.so"
    source = Path(__file__).with_name("rotated_adam_reference.cpp")
    flags = ["-std=c++20", "-shared", "-fPIC", f"-I{ROOT}/include", f"-I{EIGEN}"]
    subprocess.run([os.environ.get("CXX", "c++"), *flags, source, "-o", library], check=True)
    return ctypes.CDLL(str(library)).train


def correlation(size):
    return torch.linalg.qr(torch.randn(size, size)).Q * torch.logspace(0, -1, size)


def difference(_, reference, variant, shape):
    """The first step has the rate 0, since its rotated gradient is diagonal but for rounding."""
    torch.manual_seed(0)
    noise = torch.randn(201, *shape) + 0.3 * torch.randn(shape)
    gradients = (correlation(shape[0]) @ noise @ correlation(shape[1]).T).contiguous()
    start = 0.1 * torch.randn(shape)
    expected, left, right = start.clone(), torch.eye(shape[0]), torch.eye(shape[1])
    pointers = (ctypes.c_void_p(x.data_ptr()) for x in (gradients, expected, left, right))
    reference(len(gradients), *shape, "2nd" in variant, "bilateral" in variant, *pointers)

    p = start.clone().requires_grad_()
    optimizer = RotatedAdam([p], lr=0, weight_decay=0.1, variant=variant)
    p.grad = gradients[0]
    optimizer.step()
    if "bilateral" in variant:  # any basis of the first gradient's null space is right
        for side, basis in ("left", left), ("right", right):
            optimizer.state[p][side][:, min(shape) :] = basis[:, min(shape) :]
    optimizer.param_groups[0]["lr"] = 0.01
    for p.grad in gradients[1:]:
        optimizer.step()
    return float((p.detach() - expected).norm() / (expected - start).norm())


@pytest.mark.gloo_only("the reference runs on the host")
@pytest.mark.parametrize("shape", [(12, 12), (8, 9), (9, 8), (8, 20), (20, 8)], ids=str)
@pytest.mark.parametrize("variant", VARIANTS)
def test_200_steps_with_refreshes_agree(launch, reference, variant, shape):
    assert launch(difference, reference, variant, shape, count=1)[0] < 1e-4
