# SPDX-License-Identifier: Apache-2.0
"""The steps of torch's elastic agent, for a launcher that decides on restarts itself.

The agent's own loop counts restarts per node, ends when its store does, and kills all workers 30 s
after the first has exited, even if they are saving.
"""

import dataclasses
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from subprocess import Popen

import torch.distributed as dist
from torch.distributed.elastic.agent.server import Worker, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous
from torch.distributed.launcher import LaunchConfig


class Agent:
    """Runs `command` once for each of a node's workers, with torchrun's environment and logs. The
    workers find their store at the address `store`."""

    def __init__(
        self, config: LaunchConfig, command: Sequence[str], store: tuple[str, int], node: int
    ) -> None:
        # The agent only asks it for the job's name, and whether the launcher hosts the store.
        rendezvous = StaticTCPRendezvous(*store, node, config.max_nodes, config.run_id, timeout=0)
        names = {field.name for field in dataclasses.fields(WorkerSpec)} & vars(config).keys()
        spec = WorkerSpec(
            local_world_size=config.nproc_per_node,
            rdzv_handler=rendezvous,
            entrypoint=command[0],
            args=tuple(command[1:]),
            **{name: getattr(config, name) for name in names},
        )
        self._agent = LocalElasticAgent(
            spec, config.logs_specs, log_line_prefix_template=config.log_line_prefix_template
        )
        group = self._agent.get_worker_group()
        group.group_rank, group.group_world_size = node, config.max_nodes
        group.master_addr, group.master_port = store
        group.store = dist.HashStore()  # The agent expects one, but uses it only to meet.
        self._processes: dict[int, Popen[bytes]] = {}
        self.is_closed = False

    def start(self, workers: list[Worker], restarts: int) -> None:
        """Also installs torch's signal handlers, which raise SignalException."""
        group = self._agent.get_worker_group()
        group.workers = workers
        self._agent._remaining_restarts -= restarts
        self._agent._start_workers(group)
        handlers = self._agent._pcontext.subprocess_handlers
        self._processes = {each.global_rank: handlers[each.local_rank].proc for each in workers}

    def statuses(self) -> dict[int, int | None]:
        """Returns each rank's exit status, as Popen.poll() does."""
        return {rank: process.poll() for rank, process in self._processes.items()}

    def send(self, number: int, with_children: bool) -> None:
        for process in self._processes.values():
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    (os.killpg if with_children else os.kill)(process.pid, number)

    def close(self) -> None:
        """Kills the workers that are left, and waits for them."""
        if not self.is_closed:
            self.is_closed = True
            self._agent._shutdown(signal.SIGKILL)
