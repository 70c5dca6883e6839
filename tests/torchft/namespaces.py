# SPDX-License-Identifier: Apache-2.0
"""Emulated hosts, whose links fail without closing any connection."""

import contextlib
import os

import emulated_hosts
from emulated_hosts import PREFIX
from emulated_hosts import address as _address
from emulated_hosts import ip as _ip
from fleet import Lighthouse


@contextlib.contextmanager
def hosts(count):
    """Makes `count` hosts, and yields a Lighthouse that runs on one more."""
    how = {"host": _address(count), "launcher": emulated_hosts.launcher(count)}
    with emulated_hosts.hosts(count + 1), Lighthouse(**how) as lighthouse:
        yield lighthouse


def enter(host):
    emulated_hosts.enter(host)
    os.environ.update(NCCL_HOSTID=f"host{host}", NCCL_SOCKET_IFNAME="wire", SCAPE_SECRET=PREFIX)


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
