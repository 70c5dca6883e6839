# SPDX-License-Identifier: Apache-2.0
"""scape.Checkpoints restores what torch.save would, in place, or changes nothing."""

import copy
import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from pathlib import Path

import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import SHORT, Job, are_equal, files_of, save_at
from scape._checkpoints import generators, shards
from small_model import Model
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

pytestmark = pytest.mark.gloo_only("the files do not depend on the device")
Position = namedtuple("Position", "file row")
Phase = enum.Enum("Phase", "WARM HOT")
DTYPES = torch.float32, torch.bfloat16, torch.int64, torch.bool, torch.complex64
KINDS = "cpu", "Random", "RandomState", "PCG64", "MT19937", "Philox"


class Keeper:
    """Keeps the very objects that it loads."""

    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


@dataclasses.dataclass
class Progress:
    seen: object


class Builder:
    """States of one `form` have the same structure. Their `contents` and placements differ."""

    def __init__(self, form, contents, mesh):
        self.form, self.common, self.mesh = random.Random(form), random.Random(contents), mesh
        self.own = random.Random(f"{contents} {dist.get_rank()}")

    def tensor(self, shape, source, dtype=torch.float32):
        values = torch.Generator().manual_seed(source.getrandbits(32))
        return torch.randint(2 if dtype is torch.bool else 99, shape, generator=values).to(dtype)

    def leaf(self):
        form, own = self.form, self.own
        shape, source = form.choice([(), (0, 3), (5, 3), (90, 70)]), form.choice([own, self.common])
        base, dtype = self.tensor((90, 70), source), form.choice(DTYPES)
        placement = self.common.choice([Shard(0), Shard(1), Replicate()])
        whole = self.tensor(form.choice([(1, 2), (7, 5), (130, 100)]), self.common)
        makers = [
            lambda: self.tensor(shape, source, dtype),
            lambda: [base, base, base[20:, 3::2], base.T],
            lambda: [base[70:], torch.ones(5000), torch.ones(5000)],
            lambda: nn.Parameter(base),
            lambda: base.to_sparse(),
            lambda: torch.zeros(own.randrange(9)),
            lambda: distribute_tensor(whole, self.mesh, [placement], src_data_rank=None),
            lambda: distribute_tensor(whole, self.mesh, [placement], src_data_rank=None),
            lambda: self.tensor(shape, source).numpy().astype(form.choice(["i2", "f8", "U3"])),
            lambda: np.float32(own.random()),
            lambda: generators.seeded(form.choice(KINDS), self.common.getrandbits(32)),
            lambda: own.choice([None, 2**70, 0.5, "text", b"", b"\xff", 1j, torch.int8, Path("a")]),
            lambda: own.choice([frozenset("ab"), torch.Size([2]), bytearray(b"x"), *Phase]),
            lambda: {own.random()},
            lambda: Counter(own.choices("abc", k=4)),
            lambda: Progress(own.random()),
        ]
        return form.choice(makers)()

    def node(self, depth, may_keep=True):
        kind = self.form.randrange(8 if may_keep else 7) if depth else 0
        if kind == 0:
            return self.leaf()
        a, b = (self.node(depth - 1, may_keep and kind < 7) for _ in range(2))
        return [
            {"a": a, (1, 2): b, self.own.choice("xyz"): 0},
            OrderedDict(b=a, a=b),
            defaultdict(list, {3: a, 4: b}),
            [a, b, *[0] * self.own.randrange(3)],
            deque([a, b], 5),
            self.form.choice([(a, b), Position(a, b)]),
            Keeper([a, b]),
        ][kind - 1]


def described(x, storages):
    """Returns plain data with all types and values, and for each tensor which storage it views."""
    if isinstance(x, DTensor):
        return "DTensor", x.full_tensor().tolist()
    if torch.is_tensor(x):
        address = x.untyped_storage().data_ptr() if x.numel() and not x.is_sparse else len(storages)
        place = storages.setdefault(address, len(storages)) if x.numel() else None
        return type(x), x.dtype, x.layout, x.shape, x.requires_grad, x.to_dense().tolist(), place
    if isinstance(x, (np.ndarray, np.generic)):
        return type(x), x.dtype, x.shape, x.tolist()
    if generators.is_generator(x):
        return type(x), described(generators.state_of(x), {})
    if isinstance(x, (Keeper, Progress)):
        return type(x), described(vars(x), storages)
    if isinstance(x, (dict, list, tuple, deque)):
        items = x.items() if isinstance(x, dict) else enumerate(x)
        return type(x), getattr(x, "maxlen", 0), [(k, described(v, storages)) for k, v in items]
    return type(x), x


def random_states(contents):
    torch.serialization.add_safe_globals([Progress])
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for form in range(6):
        builder = Builder(form, f"{form} {contents}", mesh)
        yield form, {f"entry{i}": builder.node(i % 4) for i in range(12)}


def save_random_states(root):
    for form, state in random_states("saved"):
        checkpoints = scape.Checkpoints(root / str(form), state)
        checkpoints.save(1)
        torch.save(described(state, {}), root / f"{form}-{dist.get_rank()}.pt")
        checkpoints.wait()


def load_random_states(root, savers):
    for form, state in random_states("fresh"):
        kinds = torch.Tensor, dict, list, Keeper, torch.Generator
        before = {name: x for name, x in state.items() if isinstance(x, kinds)}
        assert scape.Checkpoints(root / str(form), state).load() == 1
        expected = torch.load(root / f"{form}-{dist.get_rank() % savers}.pt", weights_only=False)
        for got, right in zip(described(state, {})[2], expected[2], strict=True):
            assert got == right, (form, got[0])
        assert all(state[n] is x for n, x in before.items() if not getattr(x, "is_sparse", False))


@pytest.mark.parametrize(("savers", "loaders"), [(2, (2, 1, 3)), (1, (2,))])
def test_random_states_return_on_any_ranks(ranks, tmp_path, savers, loaders):
    ranks(savers, save_random_states, tmp_path)
    for count in loaders:
        ranks(count, load_random_states, tmp_path, savers)


def test_shards_must_cover_their_tensor():
    half = shards.Shard([4, 2], [0, 0], torch.ones(2, 2))
    with pytest.raises(ValueError, match="lacks 4 elements of 'w'"):
        shards.assembled("w", torch.zeros(4, 2), [half, half])


class Wrapper:
    """Holds an optimizer as Accelerate's and Lookahead do."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.calls = inner, inner.param_groups, 0

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "calls": self.calls}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.calls = state["calls"]


def unusual_state(job):
    """The best weights begin as the model's own tensors."""
    weights = {"best": job.model.state_dict(), "model": job.model.state_dict()}
    return {**weights, "all": {"optimizers": [Wrapper(job.optimizer)]}, "epoch": 0}


def save_an_unusual_state(root):
    job = Job(root, "aa").train(0, 2)
    checkpoints = scape.Checkpoints(job.folder, state := unusual_state(job))
    state.update(best=copy.deepcopy(state["best"]), epoch=3)
    state["all"]["optimizers"][0].calls = 7
    job.train(2, 4)
    checkpoints.save(4)
    checkpoints.wait()
    assert all(p.untyped_storage().resizable() for p in job.model.parameters())
    return state["best"], job.final_weights()


def load_an_unusual_state(root):
    job = Job(root, "aa")
    state = {**unusual_state(job), "added": (added := torch.ones(2))}
    assert scape.Checkpoints(job.folder, state).load() == 4
    assert (state["epoch"], state["all"]["optimizers"][0].calls, added.sum()) == (3, 7, 2)
    assert "has no 'added'" in job.messages[0]
    return state["best"], job.final_weights()


def test_state_dicts_wrappers_and_replaced_entries(ranks, tmp_path):
    saved = ranks(2, save_an_unusual_state, tmp_path)[0]
    for count in 2, 1:
        assert all(map(are_equal, saved, ranks(count, load_an_unusual_state, tmp_path)[0]))


class Refusing(Keeper):
    def load_state_dict(self, state):
        super().load_state_dict(state)
        if self.value == "saved" and dist.get_rank() == 1:
            raise KeyError("refused")


def fail_to_load(root):
    job = Job(root).train(0, 4)
    checkpoints = scape.Checkpoints(job.folder, {**job.state, "last": Keeper("saved")})
    checkpoints.save(4)
    checkpoints.wait()

    def longer_buffer():
        (model := Model()).register_buffer("scale", torch.ones(1, 2).mean(0))
        return model

    cases = [
        ({}, {"last": Refusing("fresh")}, scape.CheckpointError, "rank 1: .*refused"),
        ({}, {"renamed": Keeper("fresh")}, scape.CheckpointError, "has no 'renamed'"),
        ({"make": longer_buffer}, {}, scape.CheckpointError, "size mismatch for scale"),
        ({"lag": 2}, {}, ValueError, "lag"),
    ]
    for options, more, error, text in cases:
        other = Job(root, **options)
        state = {**other.state, **more}
        before = described([other.final_weights(), other.noise, other.own, more], {})
        with pytest.raises(error, match=text):
            scape.Checkpoints(other.folder, state).load()
        assert described([other.final_weights(), other.noise, other.own, more], {}) == before
        assert other.schedule.last_epoch == other.optimizer._replica.calls == 0


def test_a_load_that_fails_changes_nothing(ranks, tmp_path):
    ranks(2, fail_to_load, tmp_path)


def draw(root, saves):
    job, rank = Job(root, "aaa"), dist.get_rank()
    own = [generators.seeded(kind, rank) for kind in KINDS]
    state = {"own": own, "shared": random.Random(0), "position": job.own}
    checkpoints = scape.Checkpoints(job.folder, state)
    first = [described(each, {}) for each in own]
    checkpoints.load()
    if saves:
        state["shared"].random()
        checkpoints.save(1)
        checkpoints.wait()
    return first, [described(each, {}) for each in own], state["shared"].random(), job.messages


@pytest.mark.parametrize("savers", [1, 2])
def test_an_added_rank_draws_its_own_numbers(ranks, tmp_path, savers):
    saved = ranks(savers, draw, tmp_path, True)
    *old, (first, added, shared, messages) = ranks(savers + 1, draw, tmp_path, False)
    assert [each[1:] for each in old] == [each[1:] for each in saved] and shared == saved[0][2]
    assert not any(x in others for x in added for others in (first, *(each[1] for each in old)))
    assert "this rank is new, and has saved rank 0's" in messages[0] and "'position'" in messages[0]


def load_the_weights(root):
    scape.Checkpoints(root / "b", {"model": (model := Model())}).load()
    return model.state_dict()


def test_the_weights_alone_are_the_delivered_ones(ranks, tmp_path):
    expected = ranks(2, save_at, tmp_path, [5])[0]
    assert are_equal(ranks(1, load_the_weights, tmp_path)[0], expected)


def keep_the_best(root, step, main_kind, best_kind):
    job = Job(root, "aa")
    ema = copy.deepcopy(job.model.state_dict())
    kinds = {"module": job.model, "dict": job.model.state_dict(), "ema": ema}
    job.state.update(model=kinds[main_kind], ema=ema)
    best = scape.Checkpoints(root / "best", {"model": kinds[best_kind]}, keep=1)
    job.train(job.checkpoints.load(), step, saves=[step])
    best.save(step)
    best.wait(), job.checkpoints.wait()
    assert scape.Checkpoints(root / "best", {"model": (model := Model())}).load() == step
    assert are_equal(model.state_dict(), ema if best_kind == "ema" else job.model.state_dict())


@pytest.mark.parametrize("kinds", [("module", "module"), ("dict", "module"), ("module", "ema")])
def test_a_second_folder_holds_the_best_model(ranks, tmp_path, kinds):
    for step in 2, 4:
        ranks(2, keep_the_best, tmp_path, step, *kinds)


def evaluate_an_empty_folder(root):
    with pytest.raises(scape.CheckpointError, match="no weights of step 90"):
        scape.Checkpoints(root, {"model": Model()}).load(90)


def test_the_weights_of_a_step_must_exist(ranks, tmp_path):
    ranks(1, evaluate_an_empty_folder, tmp_path / "mistyped")


def save_renormed_table(root):
    torch.manual_seed(0)
    model = nn.Embedding(50, 8, max_norm=1.0)
    optimizer = scape.SparseAdamW(model.parameters(), model=model, **SHORT)
    model(torch.tensor(dist.get_rank())).sum().backward()
    optimizer.step()
    checkpoints = scape.Checkpoints(root, {"model": model, "optimizer": optimizer})
    model(torch.tensor(5 + dist.get_rank()))
    checkpoints.save(1)
    checkpoints.wait()


def test_a_table_with_max_norm_may_differ_between_the_ranks(ranks, tmp_path):
    ranks(2, save_renormed_table, tmp_path)
    assert files_of(tmp_path, 1)
