# SPDX-License-Identifier: Apache-2.0
"""Batches of collectives, on a group that two threads use."""

import threading
from functools import partial

import torch
from scape._comm.grouped import Grouping


def test_a_batch_takes_no_collective_of_another_thread():
    """It would start on the wrong stream, before its message is written."""
    grouping, started = Grouping(None, torch.device("cpu")), []

    def collective(name):
        started.append((name, threading.current_thread()))

    tail = threading.Thread(target=grouping.start, args=[partial(collective, "changes")])
    with grouping.together():
        grouping.start(partial(collective, "gradients"))
        tail.start()
        tail.join()
        assert started == [("changes", tail)]
    assert started[1:] == [("gradients", threading.current_thread())]
