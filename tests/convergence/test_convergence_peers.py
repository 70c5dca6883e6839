# SPDX-License-Identifier: Apache-2.0
"""The peers' compression and bytes, on values whose results are exact, and their comparison."""

import math
from types import SimpleNamespace

import pytest
import torch

from bench.convergence.peers import PEERS
from bench.convergence.peers.diloco import BLOCK, e3m0
from bench.convergence.peers.sparseloco import chunks_of, tensor_bytes, two_bits
from bench.convergence.plot import plot
from bench.convergence.settings import parse_runs
from bench.convergence.store import Result
from bench.convergence.table import best_rows, inside_grid, sections_of


def peer(settings, *shapes):
    """A method with zero weights that only its outer steps change."""
    (run,) = parse_runs(f"lr=0 clip=0 {settings}")
    shapes = [torch.Size(shape) for shape in shapes]
    initial = torch.zeros(sum(shape.numel() for shape in shapes))
    return PEERS[run.method](run, SimpleNamespace(shapes=shapes, initial=initial))


def test_e3m0_rounds_to_seven_powers_of_two_or_zero():
    values = torch.tensor([50, -47, 3, -2.9, 1.4, 0.7, -0.5, 0.49, 0])
    assert e3m0(values).tolist() == [64, -32, 4, -2, 1, 1, -1, 0, 0]


def test_e3m0_scales_each_block_of_each_rank():
    values = torch.ones(2, BLOCK + 1)
    values[0, 0], values[1, :BLOCK] = 256, 0
    assert e3m0(values).tolist() == [[256] + [0] * (BLOCK - 1) + [1], [0] * BLOCK + [1]]


def test_diloco_rounds_each_ranks_change_and_then_their_mean():
    method = peer("method=diloco bits=4 ranks=2 interval=1 outer_lr=0.5 outer_momentum=0.5", [4])
    method.weights += torch.tensor([[3, 5, 1, 0], [2, 5, -1, 0.01]])
    assert method.step(0) == (4 / 2 + 1) / 16
    assert method.weights.tolist() == [[0.75 * 4, 0.75 * 4, 0, 0]] * 2


def test_muloco_steps_its_hidden_matrices_as_torchs_muon():
    method = peer("method=muloco ranks=1", [2, 2], [24, 8], [2, 2])
    matrix = torch.zeros(24, 8)
    muon = torch.optim.Muon([matrix], lr=0.1, momentum=0.9, adjust_lr_fn="match_rms_adamw")
    torch.manual_seed(1)
    for _ in range(3):
        matrix.grad = method.gradients.normal_()[0, 4:-4].view(24, 8).clone()
        method.inner.step(0.1)
        muon.step()
    error = method.weights[0, 4:-4] - matrix.flatten()
    assert error.norm() < 0.03 * matrix.norm()  # torch iterates in bfloat16


def test_dense_muon_is_mulocos_inner_optimizer():
    shapes = [2, 2], [24, 8], [2, 2]
    dense, local = peer("method=muon lr=1", *shapes), peer("method=muloco ranks=1 lr=1", *shapes)
    local.gradients.copy_(dense.gradients.normal_())
    assert [dense.step(0), local.step(0)] == [1, 0]
    assert dense.weights.any() and torch.equal(dense.weights, local.weights)


def test_muloco_sends_its_rounding_error_later():
    outer = "outer_lr=1 outer_momentum=0 error_decay=1"
    method = peer(f"method=muloco bits=4 ranks=1 interval=1 {outer}", [2])
    method.weights += torch.tensor([5, 3])
    method.step(0)
    assert method.weights.tolist() == [[4, 4]]
    method.step(1)
    assert method.weights.tolist() == [[5, 3]]


def test_powersgd_keeps_the_rounding_error_of_its_16_bit_factors():
    method = peer("method=powersgd bits=16 matrix_rank=1 dense_start=0", [4, 4], [2])
    method.gradients[0, [0, 16]] = 257.0  # bfloat16 has 8 significant bits
    assert method.step(0) == (4 + 4 + 2) * 2 / (18 * 4)
    assert method.gradients[0].tolist() == [256] + [0] * 15 + [256, 0]
    method.gradients.zero_()
    method.step(1)
    assert method.gradients[0].tolist() == [1] + [0] * 17


def test_powersgds_dense_start_also_has_16_bits():
    method = peer("method=powersgd bits=16 matrix_rank=1", [4, 4])
    method.gradients.fill_(257)
    assert method.step(0) == 0.5
    assert method.gradients.unique().tolist() == [256]


def test_chunks_are_the_largest_tiles_that_divide_a_tensor():
    matrix = torch.arange(128 * 176).view(128, 176)
    chunks, negated = chunks_of(torch.stack([matrix, -matrix]))
    assert chunks.shape == (2 * 4, 64 * 44) and torch.equal(negated, -chunks)
    assert torch.equal(chunks[5], matrix[64:, 44:88].flatten())
    assert torch.equal(chunks_of(torch.arange(130)[None]), torch.arange(130).view(1, 5, 26))


def test_two_bits_are_the_means_of_each_ranks_four_bins():
    values = torch.tensor([-20.0, -7, -5, 7, 9, 16] + [-1, 1] * 7)  # mean 0, deviation 6.78
    expected = torch.tensor([-20, -7, -1 / 3] + [32 / 3] * 3 + [-1 / 3] * 14)
    rows = torch.stack([values, 4 * values, torch.full((20,), 3.0)])
    assert torch.equal(two_bits(rows), torch.stack([expected, 4 * expected, rows[2]]))
    assert two_bits(torch.tensor([[5.0, -4]])).tolist() == [[5, -4]]


def test_sparseloco_averages_over_the_senders_and_decays_the_rest():
    method = peer(
        "method=sparseloco ranks=2 interval=1 density=0.25 outer_lr=2 error_decay=0.5", [4], [4]
    )
    method.weights += torch.tensor([[8, 4, 0, 0, 0, -2, 1, 0], [2, 0, 1, 0, 0, 0, 1, 6]])
    method.step(0)
    assert method.weights.tolist() == [[10, 0, 0, 0, 0, -4, 0, 12]] * 2
    method.step(1)
    assert method.weights.tolist() == [[10, 4, 1, 0, 0, -4, 1, 12]] * 2
    assert not any(tensor.residual.any() for tensor in method.tensors)


def test_sparseloco_sends_the_largest_element_of_each_tile():
    method = peer("method=sparseloco ranks=1 interval=1 density=1e-6 outer_lr=1", [64, 128])
    matrix = method.weights.view(64, 128)
    matrix[1, 2], matrix[40, 3], matrix[5, 70], matrix[63, 127] = 8, 7, 1, -2
    method.step(0)
    assert matrix.nonzero().tolist() == [[1, 2], [63, 127]]
    assert (matrix[1, 2], matrix[63, 127]) == (8, -2)


def test_sparseloco_keeps_its_quantization_error():
    method = peer("method=sparseloco ranks=1 interval=1 density=1 outer_lr=1", [6])
    method.weights += torch.tensor([7, 9, -7, -9, 1, -1])
    method.step(0)
    assert method.weights.tolist() == [[8, 8, -8, -8, 0, 0]]
    assert method.tensors[0].residual.tolist() == [[[1, -1, -1, 1, -1, 1]]]


@pytest.mark.parametrize("ranks", [2, 16])
def test_sparselocos_bytes_grow_with_the_ranks(ranks):
    method = peer(f"method=sparseloco ranks={ranks} interval=2 density=0.03125", [128, 64], [64])
    # 128 of 4096 indices take 817 bits, and 2 of 64 take 11.
    assert (tensor_bytes(2, 4096, 128), tensor_bytes(1, 64, 2)) == (269 + 16, 2 + 16)
    assert [method.step(0), method.step(1)] == [0, pytest.approx(ranks * 303 / (8 * 8256))]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("method=diloco bits=16", "sends 32 or 4 bits"),
        ("method=powersgd bits=4", "sends 32 or 16 bits"),
        ("method=sparseloco bits=4", "does not apply"),
        ("method=sparseloco density=0", "above 0"),
        ("method=sparseloco error_decay=1.1", "expected 0 to 1"),
    ],
)
def test_a_setting_that_a_peer_cannot_honour_is_refused(settings, cause):
    with pytest.raises(ValueError, match=cause):
        parse_runs(settings)


def rows_of(*entries):
    """A section of the table, from settings, the traffic, and a loss for each of their runs."""
    results = {
        run: Result(loss, 1, traffic, 1)
        for settings, traffic, losses in entries
        for run, loss in zip(parse_runs(settings), losses)
    }
    (rows,) = sections_of(results).values()
    return rows


def test_the_plot_has_each_budgets_best_setting_that_ran_on_all_seeds(tmp_path):
    rows = rows_of(
        ("method=diloco interval=4 lr=1,2,3 seed=1,2", 0.25, [math.nan, 1, 3, 6, 4, 4]),
        ("method=diloco interval=4 lr=4", 0.25, [1]),
        ("method=diloco interval=8 lr=5 seed=1,2", 0.125, [7, 7]),
        ("method=diloco interval=2 lr=6", 0.5, [1]),
        ("method=powersgd lr=7", 0.25, [9]),
    )
    assert [row.run.lr for row in best_rows(rows)] == [5, 3, 7]
    plot({"title": rows}, tmp_path / "plot.svg")
    picture = (tmp_path / "plot.svg").read_text()
    assert "DiLoCo" in picture and "PowerSGD" in picture and "interval=" not in picture


def test_a_setting_is_inside_the_grid_between_two_worse_ones():
    rows = rows_of(
        ("method=diloco lr=2 outer_lr=1", 1, [3]),
        ("method=diloco lr=1,3 outer_lr=1", 1, [4, math.nan]),
        ("method=diloco lr=2 outer_lr=0.5,2", 1, [4, 2]),
        ("method=diloco lr=2 outer_lr=1 outer_momentum=0.5", 1, [4]),
        ("method=diloco lr=1 outer_lr=1 outer_momentum=0.95", 1, [4]),
    )
    (row,) = (row for row in rows if row.mean("loss") == 3)
    keys = ("lr", "outer_lr", "outer_momentum")
    assert [inside_grid(row, rows, key) for key in keys] == [True, False, False]
