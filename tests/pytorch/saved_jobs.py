# SPDX-License-Identifier: Apache-2.0
"""A job with tensors of every kind, and its state by tensor, whatever the shards."""

import copy
import math

import machine
import scape
import torch
import torch.distributed as dist
from torch import nn

SAVED_AT = 8
SHAPES = {
    "bias": (37,),
    "conv": (24, 5, 3, 3),
    "late": (20, 32),  # gets no gradient at first
    "frozen": (31, 33),  # is frozen before the state is saved
    "half_conv": (8, 16, 3, 2),
    "half_bias": (9,),
    "last": (64, 30),
}
NODES = {"ranks_per_node": 2}
OVERLAP = {"overlap_backward": True, "buckets": 3}
HALVES = {"residual_dtype": "bfloat16"}
BFLOAT16 = 2**-9  # its rounding error below 1
LAST = {"memory_format": torch.channels_last}


def by_tensor(optimizer):
    """What the engines hold, as {(parameter, array): values in the parameter's shape}."""
    found, replica = {}, optimizer._replica
    optimizer.state_dict()  # waits for the step
    for parameter_set in replica.parameter_sets:
        engine = parameter_set.engine
        owned = engine.first_moment, engine.second_moment, engine.weight_residual, engine.ages
        residuals = engine._residual.split([span.length for span in engine.spans])
        for i, p in enumerate(parameter_set.parameters):
            rows = torch.zeros(5, p.length, dtype=torch.float64, device=machine.device())
            for row, values in zip(rows, owned):
                for state, own in parameter_set.pieces(i) if values.numel() else ():
                    row[own] = values[state]
            rows[4, parameter_set.synced(i)] = residuals[i].double() / parameter_set.comm.size
            dist.all_reduce(rows, group=replica.replicas.group)
            like = p.packed()
            for array, row in zip(("m", "v", "rest", "age", "residual"), rows.cpu()):
                found[p.name, array] = row.clone().as_strided(like.shape, like.stride())
            found[p.name, "steps"] = engine.steps[i].to("cpu", copy=True)
            found[p.name, "withheld"] = torch.tensor(i in parameter_set.withheld)
    return found


def expect_equal(found, expected, rounding=1e-7):
    """Only the residual, whose mean is a sum, may be rounded."""
    assert found.keys() == expected.keys()
    for key, values in found.items():
        bound = rounding if key[1] == "residual" else 0
        assert torch.allclose(values.double(), expected[key].double(), rtol=0, atol=bound), key


def expect_one_residual(optimizer):
    """As after loading the residuals' mean."""
    for parameter_set in optimizer._replica.parameter_sets:
        residual = parameter_set.engine._residual.float()
        largest = residual.clone()
        dist.all_reduce(largest, dist.ReduceOp.MAX, parameter_set.comm.group)
        assert torch.equal(residual, largest)


class Job:
    def __init__(self, memory_format=torch.contiguous_format, shapes=SHAPES, **options):
        torch.manual_seed(0)
        self.model = nn.ParameterDict()
        for name, shape in shapes.items():
            dtype = torch.bfloat16 if "half" in name else torch.float32
            self.model[name] = torch.randn(shape).to(machine.device(), dtype)
        self.model.to(memory_format=memory_format)
        kind = options.pop("kind", scape.SparseAdamW)
        options = {"density": 0.2, "ramp_steps": 2, "wire": "float32", **options}
        self.optimizer = kind(self.model.parameters(), 1e-2, model=self.model, **options)

    def step(self, seed, without=(), factor=1):
        """The gradients are exact in bfloat16, and so are their means."""
        random, loss = torch.Generator().manual_seed(seed), 0
        for name, p in sorted(self.model.items()):
            gradient = torch.randint(-16, 17, p.shape, generator=random).to(p) / 16
            if name not in without:
                loss = loss + (p * gradient * factor).sum().float()
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self):
        for step in range(SAVED_AT):
            self.model["frozen"].requires_grad_(step < SAVED_AT - 2)
            factor = math.nan if step == 3 else 1
            self.step(100 * step + dist.get_rank(), ["late"] if step < 2 else [], factor)
        self.model["frozen"].requires_grad_()
        return self

    def own_state(self):
        return copy.deepcopy(self.optimizer.state_dict())

    def whole_state(self):
        self.optimizer.consolidate_state_dict()
        states, replicas = [self.optimizer.state_dict()], self.optimizer._replica.replicas
        self.optimizer.release_consolidated_state()
        dist.broadcast_object_list(states, replicas.global_rank(0), replicas.group)
        return states[0]

    def next_steps(self):
        """Those whose masks are in flight, with gradients that do not depend on the ranks."""
        for step in range(self.optimizer._training.options.lag):
            self.step(step)
        report = self.optimizer.report()
        return by_tensor(self.optimizer), (report["step"], report["skipped_steps"])


class Saved:
    """A job's state, and how the job went on."""

    def __init__(self, save=lambda optimizer: None, **options):
        job = Job(**options).train()
        self.written = save(job.optimizer)
        self.rounding = BFLOAT16 if "residual_dtype" in options else 0
        self.has_mean = options.get("save_mean_residual", False)
        self.weights = {name: p.detach().to("cpu", copy=True) for name, p in job.model.items()}
        self.own, self.whole = job.own_state(), job.whole_state()
        self.before = by_tensor(job.optimizer)
        self.after, self.counts = job.next_steps()
        assert all(self.before["frozen", array].any() for array in ("m", "rest", "age", "withheld"))
        assert self.before["conv", "residual"].any()
        assert self.before["late", "steps"] < self.before["conv", "steps"]

    def expect_in(self, state, **options):
        job = Job(**options)
        job.model.load_state_dict(self.weights)
        state(job.optimizer) if callable(state) else job.optimizer.load_state_dict(state)
        rounding = BFLOAT16 if "residual_dtype" in options else 1e-7
        expect_equal(by_tensor(job.optimizer), self.before, rounding)
        if self.has_mean:
            expect_one_residual(job.optimizer)
        after, counts = job.next_steps()
        assert counts == self.counts
        for name in SHAPES:  # an element's age shows whether the mask had it
            assert torch.equal(after[name, "age"], self.after[name, "age"]), (name, options)
            off = (after[name, "m"] - self.after[name, "m"]).abs().max()
            assert off <= 2 * max(rounding, self.rounding), (name, off, options)


def write_rank_files(optimizer, folder, group=None):
    """Saves as the frameworks did up to 0.9.0, and returns the index. `group` is the optimizer's if
    that has regrouped or is standalone."""
    rank, ranks, index = dist.get_rank(group), dist.get_world_size(group), optimizer.state_dict()
    entry = index["state"][min(index["state"])]
    parts, entry["scape"] = dict(entry["scape"]), torch.tensor(0)
    content = {"save": "id", "parts": parts, **({"rank": rank} if group else {})}
    torch.save(content, folder / f"state.rank-{rank}-of-{ranks}")
    dist.barrier(group)
    files = {"folder": str(folder), "stem": "state", "ranks": ranks, "save": "id"}
    return {**index, "scape_files": {**files, "rank_local": False}}
