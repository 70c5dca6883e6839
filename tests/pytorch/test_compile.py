# SPDX-License-Identifier: Apache-2.0
"""overlap_backward keeps its overlap under torch.compile, or warns. Cases share their processes."""

import copy
import gc
import pickle
import sys
from itertools import groupby
from unittest.mock import patch

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from functorch.compile import make_boxed_func, nop
from reference import CLOSE, batch, gap, loss, no_warning, ours, step_on, theirs, train
from torch import nn
from torch._dynamo.backends.common import aot_autograd
from torch._dynamo.backends.distributed import DDPOptimizer
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

LAYERS = 4
OVERLAP = {"overlap_backward": True, "buckets": LAYERS}


class Net(nn.Module):
    def __init__(self, layers=LAYERS):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(32, 32) for _ in range(layers))
        self.to(machine.device())

    def forward(self, x):
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return x


class Backend:
    """aot_eager, which counts its graphs and logs the matrix products of their backward passes."""

    def __init__(self):
        torch.compiler.reset()
        self.graphs, self.events = 0, []

    def __call__(self, graph, inputs):
        self.graphs += 1
        return aot_autograd(fw_compiler=nop, bw_compiler=self._backward)(graph, inputs)

    def _backward(self, graph, _):
        products = [node for node in graph.graph.nodes if node.target == torch.ops.aten.mm.default]

        def run(*args):
            self.events += ["product"] * len(products)
            return graph(*args)

        return make_boxed_func(run)

    def _hook(self, _):
        self.events.append("hook")

    def turns(self, model, optimizer, loss=loss):
        """How often products are followed by gradient hooks in a steady step."""
        train(model, optimizer, 2, loss)
        hooks = [p.register_post_accumulate_grad_hook(self._hook) for p in model.parameters()]
        self.events.clear()
        train(model, optimizer, [2], loss)
        for hook in hooks:
            hook.remove()
        runs = [kind for kind, _ in groupby(self.events)]
        assert runs == ["product", "hook"] * (len(runs) // 2)
        return len(runs) // 2


def expect(turns, backend, model, optimizer, loss=loss, make=Net):
    assert backend.turns(model, optimizer, loss) == turns
    twin = make()
    train(twin, theirs(twin), 3)
    assert gap(model, twin) < CLOSE


def like_compiled_ddp():
    """The DDP model comes second: its graph is cut at its own buckets, of which it has one."""
    backend, other, model = Backend(), Backend(), Net()
    optimizer = ours(model, **OVERLAP)
    assert backend.turns(torch.compile(model, backend=backend), optimizer) == LAYERS
    ddp = torch.compile(DistributedDataParallel(Net()), backend=other)
    dense = theirs(ddp)
    for step in range(3):
        step_on(loss(ddp, step), dense)
    assert other.graphs == 1 and gap(model, ddp) < CLOSE

    assert gap(pickle.loads(pickle.dumps(model)), copy.deepcopy(model)) == 0
    assert vars(model).keys() - vars(Net()).keys() <= {"_is_torch_compile"}


def compiled_first(named, **options):
    backend, model = Backend(), Net()
    wrapper = torch.compile(model, backend=backend, **options)
    given = {"wrapper": wrapper, "inner": model, "absent": None}[named]
    expect(LAYERS, backend, wrapper, ours(given, params=wrapper.parameters(), **OVERLAP))


def compiled_in_place():
    backend, model = Backend(), Net()
    model.compile(backend=backend)
    expect(LAYERS, backend, model, ours(model, **OVERLAP))


def compiled_loss(model, backend):
    """The function finds the model in its closure, and its node is the root of the pass."""

    @torch.compile(backend=backend)
    def function(x):
        return (model(x) - x.roll(1, 1).sin()).square().mean()

    return lambda _, step: function(batch(step))


def compiled_function():
    backend, model = Backend(), Net()
    expect(LAYERS, backend, model, ours(model, **OVERLAP), compiled_loss(model, backend))


@on_ranks(2)
def test_the_overlap_is_kept():
    with no_warning():
        like_compiled_ddp()


@on_ranks(1)
def test_so_it_is_for_a_model_that_was_compiled_first_and_for_a_function():
    with no_warning():
        compiled_first("absent", fullgraph=True)
        compiled_function()


class Checkpointed(Net):
    def forward(self, x):
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False).tanh()
        return x


def tied():
    model = Net(LAYERS + 1)
    model.layers[-1].weight = model.layers[0].weight
    return model


def other_models():
    for make, turns in (Checkpointed, LAYERS), (tied, LAYERS + 1):
        backend, model = Backend(), make()
        wrapper = torch.compile(model, backend=backend)
        expect(turns, backend, wrapper, ours(model, **OVERLAP), make=make)


def beside_another_optimizer():
    """The number of pieces follows the buckets, however many other parameters the graph has."""
    backend, model = Backend(), Net(2 * LAYERS)
    optimizer = ours(None, params=model.layers[::2].parameters(), **OVERLAP)
    assert backend.turns(torch.compile(model, backend=backend), optimizer) == LAYERS


@pytest.mark.slow
@on_ranks(1)
def test_the_overlap_is_kept_in_more_ways():
    with no_warning():
        compiled_first("wrapper")
        compiled_first("inner", dynamic=True)
        compiled_in_place()
        other_models()
        beside_another_optimizer()


@on_ranks(1)
def test_a_piece_may_be_left_out_of_the_backward_pass():
    """Each backward graph is compiled with its own piece's list of buffers to overwrite."""
    recorded, seen = [], []

    def backend(graph, inputs):
        piece = len(recorded)

        def forward(graph, _):
            recorded.append(torch._guards.TracingContext.get().fw_metadata)
            return make_boxed_func(graph)

        def backward(graph, _):
            seen.append(torch._guards.TracingContext.get().fw_metadata is recorded[piece])
            return make_boxed_func(graph)

        return aot_autograd(fw_compiler=forward, bw_compiler=backward)(graph, inputs)

    def both_heads(x):
        for layer in model.layers[:-1]:
            x = layer(x).tanh()
        return x.sum(), model.layers[-1](x)

    torch.compiler.reset()
    model = Net()
    function = torch.compile(both_heads, backend=backend)
    train(model, ours(model, **OVERLAP), 1, lambda _, step: function(batch(step))[0])
    assert len(recorded) == LAYERS and seen == [True] * (LAYERS - 1)


def has_run_compiled():
    backend, model = Backend(), Net()
    wrapper = torch.compile(model, backend=backend)
    stale = loss(wrapper, 0)
    optimizer = ours(model, **OVERLAP)
    expect(1, backend, wrapper, optimizer)
    torch.compiler.reset()
    with no_warning():  # the old graph is still alive
        assert backend.turns(wrapper, ours(model, **OVERLAP)) == LAYERS
    assert stale.grad_fn is not None


def switched_off_and_compiled_late():
    backend, model = Backend(), Net()
    optimizer = ours(model, **OVERLAP)
    train(model, optimizer, 5)
    with torch._dynamo.config.patch(optimize_ddp=False):
        assert backend.turns(model, optimizer, compiled_loss(model, backend)) == 1


def cut_fails():
    """After two pieces have been compiled."""

    def fragile(graph, inputs):
        if backend.graphs == 2:
            backend.graphs += 1
            raise NotImplementedError("no third piece")
        return backend(graph, inputs)

    backend, model = Backend(), Net()
    expect(1, backend, torch.compile(model, backend=fragile), ours(model, **OVERLAP))


@on_ranks(1)
def test_a_graph_that_cannot_be_cut_stays_whole():
    has_run_compiled()
    switched_off_and_compiled_late()
    cut_fails()


@pytest.mark.gloo_only("no tensor is involved")
@on_ranks(1)
def test_a_torch_without_the_private_names_keeps_graphs_whole():
    backend, model = Backend(), Net()
    with patch.dict(sys.modules, {DDPOptimizer.__module__: None}):
        optimizer = ours(model, **OVERLAP)
    expect(1, backend, torch.compile(model, backend=backend), optimizer)


def graphs_of(model):
    backend = Backend()
    torch.compile(model, backend=backend)(batch(0))
    return backend.graphs


def block_by_block():
    """Each block has many buckets' worth of parameters."""
    backend, model = Backend(), nn.Sequential(Net(2), Net(2))
    for block in model:
        block.compile(backend=backend)
    optimizer = ours(model, overlap_backward=True, buckets=16)
    assert backend.turns(model, optimizer) == 2
    with patch.object(gc, "get_referrers") as search:
        train(model, optimizer, 1)
    assert not search.called


def one_large_tensor():
    backend, model = Backend(), nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 512))
    model.to(machine.device())[1].compile(backend=backend)
    train(model, ours(model, **OVERLAP), 1, lambda model, step: model(batch(step)).sum())


def left_whole():
    model = Net()
    optimizer = ours(model, **OVERLAP)
    assert graphs_of(Net()) == 1  # a foreign model
    with torch.no_grad():
        assert graphs_of(model) == 1
    exported = torch.export.export(model, (batch(0),), strict=True)
    assert gap(exported.module()(batch(0)), model(batch(0))) == 0
    for options in {}, {**OVERLAP, "buckets": 1}:  # they displace `optimizer`
        backend, newer = Backend(), ours(model, **options)
        assert backend.turns(torch.compile(model, backend=backend), newer) == 1
    optimizer = ours(model, **OVERLAP)
    del optimizer
    gc.collect()
    assert graphs_of(model) == 1


@on_ranks(1)
def test_other_graphs_are_left_alone():
    with no_warning():
        block_by_block()
        one_large_tensor()
        left_whole()


@pytest.mark.slow
@on_ranks(1)
def test_a_model_of_dtensors_is_left_alone():
    from torch.distributed.tensor import distribute_module

    mesh = init_device_mesh(machine.device().type, (dist.get_world_size(),))
    backend, model = Backend(), distribute_module(Net(), mesh)
    wrapper = torch.compile(model, backend=backend)
    x = torch.distributed.tensor.distribute_tensor(batch(0), mesh)
    with no_warning():
        train(model, ours(model, **OVERLAP), 2, lambda *_: wrapper(x).to_local().sum())
    assert backend.graphs == 1
