# SPDX-License-Identifier: Apache-2.0
"""The optimizer's own process groups have the NCCL settings of the user's, but not its identity."""

from datetime import timedelta

import machine
import pytest
import torch.distributed as dist
from forking import on_ranks
from reference import mlp, ours, train
from scape._comm import topology

pytestmark = pytest.mark.skipif(not dist.is_nccl_available(), reason="torch is built without NCCL")

IDENTITY = {
    "group_name": "parent",
    "group_desc": "data",
    "comm_name": "parent",
    "global_ranks_in_group": [0, 1],
    "split_color": 7,
    "enable_reconfigure": True,
}
NOT_NUMBERS = {"_timeout": timedelta(seconds=7), "net_name": "IB", "encryption_psk": "k" * 32}


def values(part):
    names = [name for name in dir(part) if not name.startswith("__") and name != "config"]
    return {name: getattr(part, name) for name in names if not callable(getattr(part, name))}


def test_every_setting_is_inherited_and_no_identity():
    options, default = dist.ProcessGroupNCCL.Options(), dist.ProcessGroupNCCL.Options()
    for part in options, options.config:
        for number, (name, value) in enumerate(values(part).items(), 1):
            if name in IDENTITY or name in NOT_NUMBERS:
                setattr(part, name, {**IDENTITY, **NOT_NUMBERS}[name])
            elif isinstance(value, int):
                setattr(part, name, not value if isinstance(value, bool) else number)
    copy = topology.inherited(options)
    for parts in (options, default, copy), (options.config, default.config, copy.config):
        given, defaults, copied = map(values, parts)
        assert copied == {name: (defaults if name in IDENTITY else given)[name] for name in given}
    assert copy.config.max_ctas > 0
    copy.config.max_ctas += 1
    assert copy.config.max_ctas != options.config.max_ctas


def test_a_setting_of_a_later_torch_is_inherited():
    class Later(dist.ProcessGroupNCCL.Options):
        setting = property(
            lambda self: vars(self).get("value"), lambda self, value: vars(self).update(value=value)
        )
        read_only = property(lambda self: 1)

    options = Later()
    options.setting = 3
    assert topology.inherited(options).setting == 3


@pytest.mark.gpu_only
@on_ranks(2)
def test_a_private_group_runs_with_them():
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options.config.max_ctas, options.config.split_share = 4, 0
    model = mlp()
    group = dist.new_group(pg_options=options)
    optimizer = ours(model, process_group=group, overlap_backward=True)
    train(model, optimizer, 1)
    own = topology.options_of(optimizer._replica.groups.private.between, machine.device())
    assert (own.config.max_ctas, own.config.split_share) == (4, 0) and own.is_high_priority_stream
