# SPDX-License-Identifier: Apache-2.0
"""Starts the ranks, reads their records, and ends them.

The ranks are new interpreters. A fork could not use CUDA once the script has, and multiprocessing's
spawn would run the script again and refuse lambdas. Threads would share torch's random generator.
"""

import json
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any

import torch

from .job import Job
from .training import Record

_IS_RANK = "SCAPE_COMPARE_RANK"  # an environment variable


class Ranks:
    """The running ranks of one job."""

    def __init__(self, processes: dict[Connection, subprocess.Popen[bytes]]) -> None:
        self._processes = processes
        self._unread: dict[Connection, list[Record]] = {each: [] for each in processes}

    def next_records(self) -> list[Record]:
        """Waits for one record from each rank, and raises as soon as any rank has failed."""
        while not all(self._unread.values()):
            ready = wait([*self._processes])
            # The death of a rank comes first, because it also makes the others raise.
            messages = {each: self._receive(each) for each in self._processes if each in ready}
            for connection, message in messages.items():
                if "error" in message:
                    raise _error_of([*self._processes].index(connection), message)
                self._unread[connection].append(Record(*message["result"]))
        return [records.pop(0) for records in self._unread.values()]

    def _receive(self, connection: Connection) -> Any:
        with suppress(EOFError):
            return json.loads(connection.recv_bytes())
        rank, status = [*self._processes].index(connection), self._processes[connection].wait()
        advice = ", as when memory runs out" if status == -signal.SIGKILL else ""
        how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        raise RuntimeError(f"scape: rank {rank} {how}{advice}")


@contextmanager
def running(job: Job) -> Iterator[Ranks]:
    """Runs the job's ranks within the block. Raises TypeError if the job cannot be sent to them."""
    if _IS_RANK in os.environ:
        raise RuntimeError(
            "scape: a rank imported a module that calls compare(); move that call into a function"
        )
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="scape-compare-")))
        (folder / "job").write_bytes(_pickled(job))
        processes = {}
        for rank in range(job.ranks):
            ours, theirs = map(stack.enter_context, Pipe())
            arguments = map(str, (folder, rank, job.ranks, theirs.fileno()))
            processes[ours] = subprocess.Popen(
                [sys.executable, "-u", "-m", f"{__package__}.rank", *arguments],
                stdin=subprocess.DEVNULL,
                env=_environment(job.ranks),
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
            stack.callback(_kill, processes[ours])
            theirs.close()
        yield Ranks(processes)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kills the rank's whole process group, which holds the workers of its DataLoader too."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _pickled(job: Job) -> bytes:
    import cloudpickle

    try:
        return bytes(cloudpickle.dumps(job))
    except (TypeError, pickle.PicklingError) as error:
        raise TypeError(
            f"scape: an argument of compare() cannot be sent to the ranks ({error}); make that "
            "object inside the function that uses it"
        ) from error


def _environment(ranks: int) -> dict[str, str]:
    return {
        **os.environ,
        _IS_RANK: "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // ranks)),
        "PYTHONHASHSEED": "0",  # all ranks must list a set of words in the same order
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
    }


def _error_of(rank: int, report: dict[str, Any]) -> Exception:
    kind = next((k for k in (TypeError, ValueError) if k.__name__ in report["kinds"]), RuntimeError)
    cause = f"{report['kinds'][0]}: {report['error'].removeprefix('scape: ')}"
    return kind(f"scape: rank {rank} raised {cause}\n\n{report['traceback']}")
