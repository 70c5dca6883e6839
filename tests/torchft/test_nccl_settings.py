# SPDX-License-Identifier: Apache-2.0
"""Membership gives each new group the user's NCCL settings."""

import lost_peers
import machine
import pytest
import torch.distributed as dist
from forking import need_gpus
from scape._comm import topology


def expect_sockets(replica, member):
    assert topology.options_of(member.group, machine.device()).config.net_name == "Socket"


@pytest.mark.gpu_only
def test_the_groups_between_replicas_have_pg_options(fleet, device_type, capfd):
    need_gpus(2)
    sockets = dist.ProcessGroupNCCL.Options()
    sockets.config.net_name = "Socket"
    how = {"pg_options": sockets, "before_step": expect_sockets}
    with lost_peers.expected(capfd):
        fleet.together(fleet.start(gpu=0, **how), fleet.start(gpu=1, **how))
