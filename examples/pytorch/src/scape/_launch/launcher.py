# SPDX-License-Identifier: Apache-2.0
"""Runs a node's attempts, one after the other."""

import secrets
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from typing import NoReturn

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.launcher import LaunchConfig

from .._comm.error_text import without_prefix
from .._comm.host import trust
from .._step.stop import STOPPED_STATUS
from . import workers
from .attempt import Attempt
from .hub import Hub
from .job import Job, job_of, say
from .line import Arrival
from .meeting import meet

SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"  # torch 2.7 has no flag for them.


def _on_signals(config: LaunchConfig, handle: Callable[[int], None]) -> None:
    for name in getattr(config, "signals_to_handle", SIGNALS).split(","):
        signal.signal(signal.Signals[name.strip()], lambda number, _: handle(number))


def _leave(number: int) -> NoReturn:
    sys.exit(128 + number)


def _run(job: Job, config: LaunchConfig, command: Sequence[str], hub: Hub | None) -> int:
    """Returns the launcher's exit status."""
    own = job.node, socket.gethostname(), secrets.token_hex(), config.nproc_per_node, config.role
    restarts = 0
    _on_signals(config, _leave)
    while True:
        with (
            meet(job, hub, Arrival(*own, restarts, job.nodes, job.max_restarts)) as meeting,
            workers.started(job, config, command, meeting) as agent,
        ):
            attempt = Attempt(job, meeting, agent)
            _on_signals(config, attempt.signals.append)  # torch has just installed its own.
            attempt.watch(config.monitor_interval)
        _on_signals(config, _leave)
        if attempt.signals:
            _leave(attempt.signals[0])
        if not (attempt.has_failed or attempt.has_stopped):
            return 0
        if (restarts := meeting.start.restarts + 1) > job.max_restarts:
            say(f"no restart is left (--max-restarts={job.max_restarts})")
            return 1 if attempt.has_failed else STOPPED_STATUS
        say(f"restart {restarts} of {job.max_restarts}")


def main(words: Sequence[str] | None = None) -> NoReturn:
    """Takes torchrun's arguments. Exits with status 1 if the job fails or the nodes cannot meet,
    and with 128 plus the number of a signal that has ended it."""
    args = torchrun.parse_args(words)
    if args.run_path:  # The workers must be commands, to be tethered.
        args.run_path = args.no_python = args.module = False
    try:
        config, program, arguments = torchrun.config_from_args(args)
        job = job_of(args, config.rdzv_configs)
        trust.is_network_trusted()
        with nullcontext() if job.node else closing(Hub(job)) as hub:
            sys.exit(_run(job, config, [program, *arguments], hub))
    except ValueError as error:
        sys.exit(f"scape.run: {without_prefix(error)}")
    except SignalException as error:  # It came while torch was starting the workers.
        _leave(error.sigval)
