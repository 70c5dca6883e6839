# SPDX-License-Identifier: Apache-2.0
"""SparseMuon: its arithmetic beside a serial reference, its state, and what it refuses."""

import copy
import math

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from checkpointed import SHORT, are_equal, exported, save_at
from regrouping import connect, everyone
from scape._comm import standalone
from scape._model.hidden import hidden_matrices
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

DENSE = {"density": 1, "wire": "float32"}
MUON = {"optimizer_class": scape.SparseMuon}
RATE, DECAY = 0.01, 0.1
HIDDEN = "layers.0.weight", "layers.2.weight", "layers.3.weight"


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(50, 16)
        self.layers = nn.Sequential(
            nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16), nn.Linear(16, 32)
        )
        self.head = nn.Linear(32, 50)
        self.to(machine.device())

    def forward(self, tokens):
        return self.head(self.layers(self.tokens(tokens)))

    def groups(self):
        return [{"params": [*self.parameters()], "weight_decay": DECAY}]


def loss(model, step, rank=None):
    rank = dist.get_rank() if rank is None else rank
    random = torch.Generator().manual_seed(1000 * step + rank)
    tokens = torch.randint(50, (64,), generator=random).to(machine.device())
    return nn.functional.cross_entropy(model(tokens).float(), (tokens + 1) % 50)


def make(dtype=torch.float32, **options):
    torch.manual_seed(0)
    model = Network().to(dtype)
    return model, scape.SparseMuon(model.groups(), RATE, model=model, **options)


def train(model, optimizer, steps):
    for step in steps:
        loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def flat(model):
    return torch.cat([p.detach().flatten().float() for p in model.parameters()]).cpu()


def momenta(optimizer):
    return {name: m.to("cpu", copy=True) for name, m in optimizer._replica.muon.momenta.items()}


def expect_close(model, twin):
    # Newton-Schulz runs in bfloat16 on GPUs.
    torch.testing.assert_close(
        flat(model), flat(twin), rtol=0, atol=2e-3 if machine.on_gpu() else 2e-5
    )


def newton_schulz(x):
    if x.shape[0] > x.shape[1]:
        return newton_schulz(x.T).T
    x = x / x.norm()
    for _ in range(5):
        gram = x @ x.T
        x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
    return x


class Reference:
    """One process takes the steps of all nodes. A node is a list of micro-batches."""

    def __init__(self, model, max_norm=math.inf, look_ahead=0.05):
        self.look_ahead = look_ahead
        self.model, self.max_norm, self.momenta = copy.deepcopy(model), max_norm, {}
        self.hidden = [self.model.get_parameter(name) for name in HIDDEN]
        self.others = [p for name, p in self.model.named_parameters() if name not in HIDDEN]
        self.adamw = torch.optim.AdamW(self.others, RATE, (0.9, 0.95), weight_decay=DECAY)

    def step(self, step, nodes):
        updates = [torch.zeros_like(p) for p in self.hidden]
        for number, batches in enumerate(nodes):
            share = len(batches) / sum(map(len, nodes))
            mean = sum(loss(self.model, step, batch) for batch in batches) / len(batches)
            gradients = torch.autograd.grad(mean, self.hidden, retain_graph=True)
            (share * mean).backward(inputs=self.others)
            clip = min(1, self.max_norm / float(torch.cat([g.flatten() for g in gradients]).norm()))
            for i, gradient in enumerate(gradients):
                momentum = self.momenta.setdefault((number, i), torch.zeros_like(gradient))
                momentum.lerp_(clip * gradient, 0.05)
                updates[i] += share * newton_schulz(momentum.lerp(clip * gradient, self.look_ahead))
        with torch.no_grad():
            for p, update in zip(self.hidden, updates):
                p.mul_(1 - RATE * DECAY).sub_(update, alpha=RATE * 0.2 * max(p.shape) ** 0.5)
        nn.utils.clip_grad_norm_(self.others, self.max_norm)
        self.adamw.step()
        self.adamw.zero_grad()


def against_the_reference(per_node, max_norm, scale):
    model, optimizer = make(**DENSE, ranks_per_node=per_node, max_grad_norm=max_norm)
    reference, ranks = Reference(model, max_norm or math.inf), range(dist.get_world_size())
    scaler = scape.GradScaler(machine.device().type, scale or 1, enabled=bool(scale))
    for step in range(4):
        scaler.scale(loss(model, step)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        reference.step(step, [ranks[first : first + per_node] for first in ranks[::per_node]])
    expect_close(model, reference.model)
    return flat(model).tolist(), [*momenta(optimizer)]


@pytest.mark.parametrize(
    ("size", "per_node", "max_norm", "scale"),
    [(3, 1, None, None), (2, 1, 0.05, 1024.0), (4, 2, 0.05, None)],
)
def test_it_averages_the_nodes_own_updates(ranks, size, per_node, max_norm, scale):
    weights, held = zip(*ranks(size, against_the_reference, per_node, max_norm, scale))
    assert all(each == weights[0] for each in weights)
    assert sorted(name for own in held[:per_node] for name in own) == [*HIDDEN]


def look_further():
    # So long a warm-up still sends every element in these steps.
    model, optimizer = make(density=0.5, wire="float32", ramp_steps=10**7)
    reference = Reference(model, look_ahead=0.375)
    train(model, optimizer, range(3))
    for step in range(3):
        reference.step(step, [[0]])
    expect_close(model, reference.model)


def test_a_sparse_run_looks_further_ahead(ranks):
    ranks(1, look_further)


def with_unequal_shares():
    model, optimizer = make(**DENSE, max_grad_norm=0.05)
    reference = Reference(model, 0.05)
    for step in range(3):
        own = []
        for batch in optimizer.micro_batches(4, shares=[3, 0, 1]):
            loss(model, step, batch).backward()
            own.append(batch)
        optimizer.step()
        optimizer.zero_grad()
        reference.step(step, [each for each in everyone(own) if each])
    expect_close(model, reference.model)


def test_an_update_counts_by_its_micro_batches(ranks):
    ranks(3, with_unequal_shares)


def against_torch(settings):
    model, optimizer = make(**DENSE, **settings)
    twin = copy.deepcopy(model)
    hidden = [twin.get_parameter(name) for name in HIDDEN]
    muon = torch.optim.Muon(hidden, RATE, DECAY, **{"adjust_lr_fn": "match_rms_adamw", **settings})
    random, before = torch.Generator().manual_seed(1), [p.detach().clone() for p in hidden]
    for _ in range(3):
        for name, theirs in zip(HIDDEN, hidden):
            theirs.grad = torch.randn(theirs.shape, generator=random).to(theirs.device)
            model.get_parameter(name).grad = theirs.grad.clone()
        optimizer.step()
        muon.step()
    for name, theirs, old in zip(HIDDEN, hidden, before):
        assert (model.get_parameter(name) - theirs).norm() < 0.05 * (theirs - old).norm()


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
@pytest.mark.parametrize(
    "settings", [{}, {"momentum": 0.5, "nesterov": False, "ns_steps": 3, "adjust_lr_fn": None}]
)
def test_one_rank_follows_torchs_muon(ranks, settings):
    ranks(1, against_torch, settings)


def learn(dtype):
    model, optimizer = make(dtype, **SHORT)
    first = loss(model, 0).item()
    train(model, optimizer, range(60))
    optimizer.flush()
    assert loss(model, 0).item() < first / 4
    return flat(model).tolist()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_the_recipe_trains_with_equal_weights(ranks, dtype):
    first, second = ranks(2, learn, dtype)
    assert first == second


def skip_a_step(name, options):
    model, optimizer = make(**options)
    train(model, optimizer, range(3))
    optimizer.deliver()
    weights, before = flat(model), momenta(optimizer)
    loss(model, 3).backward()
    if dist.get_rank() == 1:
        model.get_parameter(name).grad[0, 0] = math.inf
    optimizer.step()
    optimizer.zero_grad()
    optimizer.deliver()
    assert optimizer.report()["skipped"]
    assert torch.equal(flat(model), weights)
    is_unchanged = are_equal(momenta(optimizer), before)
    train(model, optimizer, range(4, 7))
    assert optimizer.report()["skipped_steps"] == 1
    assert flat(model).isfinite().all()
    return is_unchanged


@pytest.mark.parametrize("name", [HIDDEN[0], "head.weight"])
def test_a_skipped_step_keeps_weights_and_momenta(ranks, name):
    assert ranks(2, skip_a_step, name, {"max_grad_norm": 1.0}) == [True, True]


def test_with_a_delay_only_finite_gradients_enter_the_momenta(ranks):
    assert ranks(2, skip_a_step, HIDDEN[0], SHORT) == [False, True]


@pytest.mark.parametrize(("sites", "options"), [("ab", {}), ("aabb", {"ranks_per_node": 2})])
def test_a_resume_and_the_export_are_bitwise(ranks, tmp_path, sites, options):
    options = {**MUON, **options}
    whole = ranks(len(sites), save_at, tmp_path / "whole", [8], sites, options)[0]
    ranks(len(sites), save_at, tmp_path, [5], sites, options)
    assert are_equal(ranks(len(sites), save_at, tmp_path, [8], sites, options)[0], whole)
    assert are_equal(exported(tmp_path / "b"), whole)


def through_dcp(folder, options, saves):
    model, optimizer = make(**SHORT, **options)
    both = {"model": model, "optimizer": optimizer}
    if saves:
        train(model, optimizer, range(4))
        dcp.save(both, checkpoint_id=folder)
        return momenta(optimizer)
    dcp.load(both, checkpoint_id=folder)
    loaded = momenta(optimizer)
    train(model, optimizer, range(4, 6))
    return loaded


@pytest.mark.parametrize(
    ("saved", "before", "loaded", "after", "sources"),
    [
        ({}, 4, {}, 2, [[0, 2], [1, 3]]),
        ({}, 2, {}, 3, [[0], [1], [0]]),
        ({"ranks_per_node": 2}, 2, {}, 2, [[0, 1], [0, 1]]),
        ({"save_mean_residual": True}, 2, {}, 2, [[0], [0]]),
    ],
)
def test_the_momenta_are_resharded(ranks, tmp_path, saved, before, loaded, after, sources):
    old = ranks(before, through_dcp, tmp_path, saved, True)
    for new, own in zip(ranks(after, through_dcp, tmp_path, loaded, False), sources):
        for name in HIDDEN:
            held = [old[rank][name] for rank in own if name in old[rank]]
            assert torch.equal(new[name], sum(held) / len(held))


def load_wrong_states():
    model, optimizer = make(**SHORT)
    train(model, optimizer, range(3))
    state = optimizer.state_dict()
    with pytest.raises(ValueError, match="was saved under Muon and is under AdamW now"):
        scape.SparseAdamW(model.groups(), model=model, **SHORT).load_state_dict(state)
    state["state"][0]["scape"]["0-momenta"][5] ^= 1
    with pytest.raises(ValueError, match="momenta of Muon are corrupt"):
        optimizer.load_state_dict(state)


def test_a_state_of_other_rules_or_a_corrupt_one_is_refused(ranks):
    ranks(1, load_wrong_states)


def change_ranks():
    rank = dist.get_rank()
    groups = [connect([each]) for each in range(3)]
    model, optimizer = make(**SHORT, process_group=groups[rank])
    if (pair := connect([0, 1])) is not None:
        optimizer.regroup(pair)
        train(model, optimizer, range(4))
    before = momenta(optimizer)
    optimizer.regroup(last := connect([0, 1, 2]), leave=rank == 0)
    after = momenta(optimizer)
    if rank > 0:
        train(model, optimizer, range(4, 7))
    dist.barrier()
    standalone.close(last)
    return before, after, flat(model).tolist()


def test_a_regroup_keeps_the_momenta_and_gives_a_newcomer_some(ranks):
    leaver, stayer, newcomer = ranks(3, change_ranks)
    assert are_equal(stayer[0], stayer[1])
    assert are_equal(newcomer[1], leaver[0])
    assert stayer[2] == newcomer[2]


def unfreeze():
    torch.manual_seed(0)
    model = Network()
    late = model.get_parameter(HIDDEN[0]).requires_grad_(False)
    optimizer = scape.SparseMuon(model.groups(), RATE, model=model, ranks_per_node=2, **SHORT)
    train(model, optimizer, range(3))
    before, old = momenta(optimizer), late.detach().clone()
    late.requires_grad_(True)
    optimizer.step()  # Without gradients, it leaves the momenta as they are.
    after = momenta(optimizer)
    train(model, optimizer, range(3, 20))
    assert not torch.equal(late, old)
    return before, after


def test_the_momenta_follow_their_matrices_when_parameters_are_added(ranks):
    before, after = ({**first, **second} for first, second in zip(*ranks(2, unfreeze)))
    assert len(before) == 2
    assert are_equal(before, after)


def test_it_finds_the_hidden_matrices():
    class Experts(nn.Module):
        def __init__(self):
            super().__init__()
            self.up, self.up_bias = (nn.Parameter(torch.zeros(s)) for s in ((2, 8, 4), (2, 8)))

    model = nn.ModuleDict(
        {
            "tokens": nn.Embedding(20, 4),
            "head": nn.Linear(4, 20),
            "convolution": nn.Conv1d(4, 4, 3),
            "attention": nn.MultiheadAttention(4, 1),
            "experts": Experts(),
            "gate": nn.Linear(4, 1),
        }
    )
    found = hidden_matrices(model)
    names = [name for name, p in model.named_parameters() if p in found]
    assert names == ["attention.in_proj_weight", "attention.out_proj.weight", "experts.up"]
    for outputs, is_hidden in (3, False), (4, True):  # a classifier, or a table that is the head
        model = nn.Sequential(nn.Embedding(20, 4), nn.Linear(4, 8), nn.Linear(8, outputs))
        assert (model[2].weight in hidden_matrices(model)) == is_hidden


def overrule():
    model = Network()
    named = dict(model.named_parameters())
    groups = [
        {"params": [named.pop("head.weight"), named.pop("head.bias")], "use_muon": True},
        {"params": [named.pop(HIDDEN[0])], "use_muon": False},
        {"params": [*named.values()]},
    ]
    optimizer = scape.SparseMuon(groups, model=model)
    train(model, optimizer, range(1))
    assert sorted(momenta(optimizer)) == ["head.weight", *HIDDEN[1:]]
    optimizer.param_groups[1]["use_muon"] = True
    with pytest.raises(ValueError, match=f"'{HIDDEN[0]}' cannot move between Muon and AdamW"):
        optimizer.step()


def test_a_group_overrules_the_model(ranks):
    ranks(1, overrule)


def refuse():
    for options, text in [
        ({"overlap_backward": True}, "cannot have overlap_backward"),
        ({"rank_local": HIDDEN[1]}, f"'{HIDDEN[1]}', which is rank-local"),
        ({"momentum": 1}, "momentum is 1.0"),
        ({"ns_coefficients": (1, 2)}, "expected three finite numbers"),
        ({"adjust_lr_fn": "other"}, "adjust_lr_fn is 'other'"),
    ]:
        with pytest.raises(ValueError, match=text):
            make(**options)
    with pytest.raises(ValueError, match="pass model="):
        scape.SparseMuon(Network().parameters())
    model, mesh = (
        Network(),
        init_device_mesh(machine.device().type, (1, 2), mesh_dim_names=("a", "b")),
    )
    fully_shard(model, mesh=mesh["b"])
    with pytest.raises(ValueError, match=f"'{HIDDEN[0]}', which is split over ranks"):
        scape.SparseMuon(model.parameters(), model=model, process_group=mesh.get_group("a"))


def test_what_it_cannot_train_is_refused_by_name(ranks):
    ranks(2, refuse)
