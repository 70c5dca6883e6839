# SPDX-License-Identifier: Apache-2.0
"""Hosts in network namespaces, each with one interface named "wire"."""

import contextlib
import ctypes
import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bench" / "step" / "hosts.sh"
PREFIX = f"scape{os.getpid()}"
CLONE_NEWUTS = 0x04000000


@contextlib.contextmanager
def hosts(count, link="100mbit"):
    if os.geteuid() != 0 or not shutil.which("ip"):
        pytest.skip("needs root and iproute2")
    script = ["env", f"SCAPE_HOSTS={PREFIX}", "sh", SCRIPT]
    try:
        if subprocess.call([*script, "up", str(count), link]) != 0:
            pytest.skip("cannot make network namespaces")
        yield
    finally:
        subprocess.call([*script, "down"])


def enter(host):
    """Moves the calling thread, and those that it starts, to a host."""
    with open(f"/run/netns/{PREFIX}-{host}") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


def take_a_loopback_name():
    """Gives this process a host name that resolves to 127.0.1.1, as on Debian."""
    libc, name = ctypes.CDLL(None), b"127.0.1.1"
    assert libc.unshare(CLONE_NEWUTS) == 0 and libc.sethostname(name, len(name)) == 0


def launcher(host):
    """The words that run a command on a host."""
    return ["ip", "netns", "exec", f"{PREFIX}-{host}"]


def address(host):
    return f"10.88.0.{host + 1}"


def ip(host, command):
    subprocess.run(["ip", "-n", f"{PREFIX}-{host}", *command.split()], check=True)
