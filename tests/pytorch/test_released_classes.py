# SPDX-License-Identifier: Apache-2.0
"""Classes and functions of earlier releases that the optimizer no longer uses, each on its own."""

import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist

pytestmark = pytest.mark.gloo_only
LENGTHS = (192, 131)


def parameters():
    tensors = [torch.zeros(n, requires_grad=True) for n in LENGTHS]
    return tensors, scape.parameters.trained([{"params": tensors}], None)


def backward(tensors):
    """The mean of two ranks' gradients is 0, 1, 2, ... in each tensor."""
    sum((t * torch.arange(len(t)) * (0.5 + dist.get_rank())).sum() for t in tensors).backward()


def expect_gathered_mean(node, tensors, means):
    weights = [t.detach() for t in tensors]
    for part, mean in zip(node.own_parts(weights), means):
        part.copy_(mean)
    node.all_gather(weights, 0.25)
    assert [t.tolist() for t in tensors] == [[*range(n)] for n in LENGTHS]
    assert isinstance(node, scape.node.Slices) and node.report()["density"] == 0.25


def flat_node():
    tensors, listed = parameters()
    table = scape.tensor_table.TensorTable(listed)
    node = scape.node.Node(dist.group.WORLD, table)
    backward(tensors)
    assert isinstance(node.flat, scape.flat_gradient.FlatGradient)
    assert tensors[0].grad.data_ptr() == node.flat.vector.data_ptr()
    node.flat.collect(table.gradients()[0])
    node.reduce_scatter()
    expect_gathered_mean(node, tensors, node.means)


def sliced_node():
    tensors, listed = parameters()
    node = scape.sliced_node.SlicedNode(dist.group.WORLD, scape.tensor_table.TensorTable(listed), 2)
    backward(tensors)
    means = {}
    for i in (1, 0):
        node.add(i, tensors[i].grad)
        means.update(node.close(i))
    expect_gathered_mean(node, tensors, [means[0], means[1]])


def transfer():
    comm = scape.communicator.Communicator(None, torch.device("cpu"))
    assert scape.state_transfer.gather_objects(comm.rank, comm) == [0, 1]
    messages, other, arrived = scape.state_transfer.Transfer(comm), 1 - comm.rank, []
    messages.send(other, np.full(3, comm.rank, np.float32))
    messages.expect(other, 3, np.float32, arrived.extend)
    messages.deliver()
    assert arrived == [other] * 3


def flat_parameters():
    tensors, listed = parameters()
    flat = scape.parameters.FlatParameters(listed)
    flat.expect_float32()
    flat.expect_unchanged()
    backward(tensors[:1])
    assert flat.collect_gradient() == [True, False]
    flat.weights += flat.gradient
    flat.spread_weights()
    assert tensors[0].equal(tensors[0].grad) and not tensors[1].any()


def sketched_norm():
    from scape.integrations.sketch import mean_gradient_norm

    tensors, _ = parameters()
    backward(tensors)
    exact = sum(i * i for n in LENGTHS for i in range(n)) ** 0.5
    assert mean_gradient_norm(tensors, None).item() == pytest.approx(exact, rel=0.1)


@pytest.mark.parametrize("use", [flat_node, sliced_node, transfer, flat_parameters, sketched_norm])
def test_it_works_without_an_optimizer(ranks, use):
    ranks(2, use)


def test_check_options_refuses_a_negative_rate():
    scape.parameters.check_options({"lr": 0.1, "weight_decay": 0})
    with pytest.raises(ValueError, match="lr is -1"):
        scape.parameters.check_options({"lr": -1, "weight_decay": 0})


def test_arrays_and_runs_of_a_state():
    dtypes = [scape.engine_state.zeros(name, 2).dtype for name in ("residual", "age", "mask 0")]
    assert dtypes == [np.float32, np.uint16, np.uint8]
    assert scape.state_layout.Run(1, 2, at=3) == (1, 2, 3)
