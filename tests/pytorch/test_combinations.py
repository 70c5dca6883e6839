# SPDX-License-Identifier: Apache-2.0
"""The optimizer refuses what docs/combinations.md lists, and trains with every other pair."""

import inspect
import itertools

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from combination_table import expect_a_case_per_row, refusals
from forking import on_ranks
from reference import flat, loss
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.gloo_only("the refusals do not depend on the device")

TABLE = refusals("PyTorch")
MESSAGES = {
    "delay_start without delay": "delay_start needs delay=1",
    "least_density without damping": "least_density needs .* damping",
    "least_density with lag=0": "least_density needs .* a lag of 1",
    "least_density with lag>1": "least_density needs .* a lag of 1",
    "also_steps with unequal least_density": "least_density must be the same",
    "buckets with lag=0": "buckets needs the mask before the gradients",
    "overlap_backward with lag=0": "overlap_backward needs the mask.* lag must be 1",
    "a bfloat16 residual with lag=0": "'bfloat16' needs the mask.* lag must be 1",
    "delay with lag=0": "lag must be 1, not 0",
    "delay with lag>1": "lag must be 1, not 2",
    "delay with rank-local parameters": "delay cannot train the rank-local",
    "delay with average_gradients": "average_gradients.* does not work with delay",
    "ranks_per_node with sharded DTensors": "ranks_per_node needs plain tensors",
    "tied without pipeline_group": "must be in pipeline_group",
    "split for rank-local parameters": "rank-local, and also split or tied",
    "tied for rank-local parameters": "rank-local, and also split or tied",
    "split for parameters of average_gradients": "do not extend to a second optimizer",
    "tied for parameters of average_gradients": "do not extend to a second optimizer",
    "split for DTensors": "leave it out of split",
    "rank_local for DTensors": "rank-local and a DTensor",
    "also_steps with unequal overlap_backward": "overlap_backward must be the same",
    "also_steps with unequal delay": "delay, .* must be the same",
    "also_steps with unequal delay_start": "at which it starts, must be the same",
    "also_steps with a second max_grad_norm": "also_steps has max_grad_norm=2",
    "also_steps with a second pipeline_group": "also_steps has another pipeline_group",
    "regroup with average_gradients": "regroup cannot move .* average_gradients",
    "regroup with a device mesh across replicas": "spans the replicas",
}
SYNONYMS = {
    "rank_local": "rank-local parameters",
    "DTensors": "sharded DTensors",
    "parameters of average_gradients": "average_gradients",
}

# Features, by their names in the table. The options that it never names are all set at once.
ARGUMENTS = {
    "lag=0": {"lag": 0},
    "lag>1": {"lag": 2},
    "overlap_backward": {"overlap_backward": True},
    "a bfloat16 residual": {"residual_dtype": "bfloat16"},
    "buckets": {"buckets": 2},
    "damping": {"damping": 2, "ramp_steps": None},
    "delay": {"delay": 1},
    "delay_start": {"delay_start": 2},
    "least_density": {"least_density": 0.05, "densities": [0.05, 0.1]},
    "ranks_per_node": {"ranks_per_node": 2},
    "recipe": {"recipe": "recommended"},
    "all others": {
        "density": 0.2,
        "ramp_power": 0.5,
        "max_grad_norm": 0.1,
        "wire": "ternary",
        "block_length": 8,
        "overlap_masks": False,
        "offload_residual": True,
        "broadcast_buffers": False,
        "gradient_divide_factor": 1,
        "save_mean_residual": True,
    },
}
ON_A_LAYER = {
    *("sharded DTensors", "split", "tied"),
    *("rank-local parameters", "also_steps", "average_gradients"),
}
# The features that split a replica, each over one dimension of the mesh.
DIMENSIONS = {"sharded DTensors": "fsdp", "split": "tp", "tied": "pp", "pipeline_group": "pp"}
FEATURES = sorted({*ARGUMENTS, *ON_A_LAYER, *DIMENSIONS, "regroup"})


class Job:
    """A model and its optimizers with the given features. The features that apply to parameters
    get a layer each, or with `on_one_layer` the same one."""

    def __init__(self, mesh, features, on_one_layer=False):
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(3)))
        self._features = features
        names = sorted(features & ON_A_LAYER)
        self._layers = dict(zip(names, [self.model[1]] * 2 if on_one_layer else self.model[1:]))
        dimensions = sorted({DIMENSIONS[name] for name in features & DIMENSIONS.keys()})
        self._meshes = dict(zip(dimensions, (mesh["outer"], mesh["inner"])))
        self.replicas = (None, mesh.get_group("inner"), mesh.get_group("self"))[len(dimensions)]
        if "sharded DTensors" in features:
            fully_shard(self._layers["sharded DTensors"], mesh=self._meshes["fsdp"])
        if "a device mesh across replicas" in features:
            fully_shard(self.model, mesh=mesh["outer", "inner"])
            self.replicas = mesh.get_group("outer")
        self.optimizers = self._make_optimizers(mesh.get_group("self"))

    def _make_optimizers(self, alone):
        features, layers = self._features, self._layers
        options = {"ramp_steps": 1, "process_group": self.replicas}
        for name in features & ARGUMENTS.keys():
            options.update(ARGUMENTS[name])
        if "recipe" in features:  # whose own warm-up would outlast the job
            options["ramp_steps"] = 1
        if "unequal delay_start" in features:
            options["delay"] = 1
        if "unequal least_density" in features:
            options.update(ARGUMENTS["damping"])
        if "also_steps" in features:
            options["also_steps"] = self._make_follower(options, alone)
        if "rank-local parameters" in features:
            options["rank_local"] = layers["rank-local parameters"]
        if "pipeline_group" in features:
            options["pipeline_group"] = self._meshes["pp"].get_group()
        for name in features & {"split", "tied"}:
            options[name] = {self._meshes[DIMENSIONS[name]].get_group(): layers[name]}

        elsewhere = layers.get("also_steps"), layers.get("average_gradients")
        own = [layer.weight for layer in self.model if layer not in elsewhere]
        kind = scape.SparseAdamS if "all others" in features else scape.SparseAdamW
        optimizers = [kind(own, model=self.model, **options)]
        if "average_gradients" in features:
            optimizers.append(torch.optim.SGD(layers["average_gradients"].parameters(), 0.1))
            optimizers[0].average_gradients(optimizers[1])
        return optimizers

    def _make_follower(self, options, alone):
        differences = {
            **{f"unequal {name}": arguments for name, arguments in ARGUMENTS.items()},
            "a second max_grad_norm": {"max_grad_norm": 2},
            "a second pipeline_group": {"pipeline_group": alone},
        }
        for name in self._features & differences.keys():
            options = {**options, **differences[name]}
        layer = self._layers["also_steps"]
        split = {mesh.get_group(): layer for name, mesh in self._meshes.items() if name != "pp"}
        return scape.SparseAdamW(layer.parameters(), split=split, **options)

    def train(self):
        """Every layer must move, and the replicas' synced weights must stay equal."""
        before, optimizer = [*map(flat, self.model)], self.optimizers[0]
        for step in range(3):
            if step == 2 and "regroup" in self._features:
                assert optimizer.regroup(self.replicas).step == step
            loss(self.model, step, dist.get_rank(self.replicas)).backward()
            for each in self.optimizers:
                each.step()
            self.model.zero_grad()
        optimizer.deliver()
        report = optimizer.report()
        assert report["step"] == 2 and report["skipped_steps"] == 0 and report["density"] < 0.5
        assert not any(map(torch.equal, before, map(flat, self.model)))
        local = self._layers.get("rank-local parameters")
        synced = flat(layer.weight for layer in self.model if layer is not local)
        dist.all_reduce(largest := synced.clone(), dist.ReduceOp.MAX, self.replicas)
        assert torch.equal(synced, largest)


def make_mesh():
    shape = dist.get_world_size() // 2, 2, 1
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner", "self"))


def with_prerequisites(features):
    features = set(features)
    for option, relation, other in TABLE:
        if relation == "without" and option in features and not features & {*other.split(" or ")}:
            features.add(other.split(" or ")[0])
    return features


@machine.fsdp2_averages
@on_ranks(4)
def test_every_row_is_refused():
    expect_a_case_per_row("PyTorch", MESSAGES)
    mesh = make_mesh()
    for row in TABLE:
        print(row)
        option, relation, other = (SYNONYMS.get(name, name) for name in row)
        features = {option} if relation == "without" else with_prerequisites({option, other})
        with pytest.raises(ValueError, match=MESSAGES[str(row)]):
            Job(mesh, features, on_one_layer=relation == "for").train()


def unlisted_pairs():
    """Also each feature alone."""
    listed = [{row.option, row.other} for row in TABLE if row.relation == "with"]
    pairs = map(with_prerequisites, itertools.combinations_with_replacement(FEATURES, 2))
    excluded = [*listed, {"lag=0", "lag>1"}]
    return sorted({(*sorted(pair),) for pair in pairs if not any(map(pair.issuperset, excluded))})


@pytest.mark.parametrize("count", [2, 4])
@on_ranks()
def test_every_other_pair_trains(count):
    mesh = make_mesh()
    for pair in unlisted_pairs():
        if count == (4 if {*DIMENSIONS, "ranks_per_node"}.intersection(pair) else 2):
            print(pair)
            Job(mesh, set(pair)).train()


def test_every_option_is_in_the_sweep():
    swept = {*FEATURES, *SYNONYMS, "ramp_steps", "process_group", "model"}
    swept.update(*ARGUMENTS.values())
    swept.update(scape._model.options.TORCH_FLAGS)  # test_options.py checks them
    arguments = inspect.signature(scape.SparseAdamW).parameters.values()
    options = {each.name for each in arguments if each.kind is each.KEYWORD_ONLY}
    assert options - swept == {"node_pg_options", "transport"}  # which matter only on GPUs
