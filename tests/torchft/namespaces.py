# SPDX-License-Identifier: Apache-2.0
"""Emulated hosts, whose links fail without closing any connection."""

import contextlib
import ctypes
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from fleet import Lighthouse

SCRIPT = Path(__file__).parents[2] / "bench" / "step" / "hosts.sh"
PREFIX = f"scape{os.getpid()}"


@contextlib.contextmanager
def hosts(count):
    """Makes `count` hosts, and yields a Lighthouse that runs on one more."""
    if os.geteuid() != 0 or not shutil.which("ip"):
        pytest.skip("needs root and iproute2")
    script = ["env", f"SCAPE_HOSTS={PREFIX}", "sh", SCRIPT]
    try:
        if subprocess.call([*script, "up", str(count + 1), "100mbit"]) != 0:
            pytest.skip("cannot make network namespaces")
        launcher = ["ip", "netns", "exec", f"{PREFIX}-{count}"]
        with Lighthouse(host=_address(count), launcher=launcher) as lighthouse:
            yield lighthouse
    finally:
        subprocess.call([*script, "down"])


def enter(host):
    """Moves the calling thread, and those that it starts, to a host."""
    with open(f"/run/netns/{PREFIX}-{host}") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.environ.update(NCCL_HOSTID=f"host{host}", NCCL_SOCKET_IFNAME="wire")


@contextlib.contextmanager
def cut_off(*part):
    """These hosts reach only each other."""
    _ip("switch", "link add island up type bridge")
    for host in part:
        _ip("switch", f"link set plug{host} master island")
    yield
    for host in part:
        _ip("switch", f"link set plug{host} master bridge")
    _ip("switch", "link del island")


@contextlib.contextmanager
def without_routes(host, others):
    """The host still reaches the Lighthouse."""
    for other in others:
        _ip(host, f"route add blackhole {_address(other)}")
    yield
    for other in others:
        _ip(host, f"route del blackhole {_address(other)}")


def _address(host):
    return f"10.88.0.{host + 1}"


def _ip(host, command):
    subprocess.run(["ip", "-n", f"{PREFIX}-{host}", *command.split()], check=True)
