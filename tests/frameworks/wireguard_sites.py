# SPDX-License-Identifier: Apache-2.0
"""Two emulated sites, joined by the WireGuard commands of docs/pytorch/launching.md.

    FIRST --- the link --- ROUTER --- GATEWAY, SECOND

FIRST is a site of one machine, whose firewall admits one UDP port. The other site is behind NAT,
and its machine SECOND reaches the tunnel through GATEWAY.
"""

import contextlib
import os
import shutil
import subprocess

import emulated_hosts
import pytest
from emulated_hosts import PREFIX, address, ip, launcher
from manual_blocks import manual_blocks

FIRST, ROUTER, GATEWAY, SECOND = range(4)
NODES, HEAD = (FIRST, SECOND), "10.1.0.1"
ETHERNET_BYTES = 14
FIREWALL = """table ip sites { chain input {
    type filter hook input priority 0; iifname "wire" udp dport 51820 accept; iifname "wire" drop
}; }"""
NAT = """table ip sites {
    chain out { type nat hook postrouting priority 100; oifname "wire" masquerade random; }
    chain through { type filter hook forward priority 0; iifname "wire" ct state new drop; }
}"""


def _shell(host, script, **variables):
    command, environment = [*launcher(host), "sh", "-ec", script], {**os.environ, **variables}
    return subprocess.check_output(command, env=environment, text=True).strip()


def _lay_cables():
    ip(FIRST, "link add lan up type bridge")
    ip(FIRST, f"addr add {HEAD}/24 dev lan")
    ip(FIRST, "link add spare up master lan type veth peer name unused")
    ip(FIRST, "link set unused up")
    ip(ROUTER, "link add lan up type bridge")
    ip(ROUTER, "addr add 10.2.0.254/24 dev lan")
    for number, host in enumerate((GATEWAY, SECOND), 1):
        ip(host, "link del wire")
        ip(ROUTER, f"link add to{host} up master lan type veth peer name lan netns {PREFIX}-{host}")
        ip(host, f"addr add 10.2.0.{number}/24 dev lan")
        ip(host, "link set lan up")
        ip(host, "route add default via 10.2.0.254")
    _shell(FIRST, f"nft '{FIREWALL}'")
    _shell(ROUTER, f"sysctl -w net.ipv4.ip_forward=1; nft '{NAT}'")


def _tunnel(host):
    return f"wg{os.getpid()}-{host}"


def overhead():
    """Returns the bytes of FIRST's frames on the link, over what they would be without a tunnel."""

    def sent(interface, what):
        return int(_shell(FIRST, f"cat /sys/class/net/{interface}/statistics/tx_{what}"))

    inner = sent(_tunnel(FIRST), "bytes") + ETHERNET_BYTES * sent(_tunnel(FIRST), "packets")
    return sent("wire", "bytes") / inner


@contextlib.contextmanager
def two_sites(folder, link="100mbit"):
    if not all(map(shutil.which, ("wg-quick", "nft", "sysctl"))):
        pytest.skip("needs wireguard-tools, nftables and procps")
    blocks = [block.code for block in manual_blocks("pytorch/launching.md", "sh")]

    def follow(host, words, **variables):
        """The hosts share a file system, so each gateway's files get a name of their own."""
        (code,) = [code for code in blocks if words in code]
        name = f"{folder}/{_tunnel(host)}"
        return _shell(host, code.replace("/etc/wireguard/sites", name), **variables)

    with emulated_hosts.hosts(4, link):
        _lay_cables()
        keys = {host: follow(host, "wg genkey") for host in (FIRST, GATEWAY)}
        here = {"GATEWAY": HEAD, "THEIR_SUBNET": "10.2.0.0/24"}
        there = {"GATEWAY": "10.2.0.1", "THEIR_SUBNET": "10.1.0.0/24"}
        try:
            follow(FIRST, "wg-quick", **here, THEIR_KEY=keys[GATEWAY])
            follow(
                GATEWAY, "wg-quick", **there, THEIR_KEY=keys[FIRST], THEIR_ADDRESS=address(FIRST)
            )
            follow(SECOND, "ip route", **there)
            yield
        finally:
            for (
                host
            ) in keys:  # This also ends wireguard-go, which serves a kernel without WireGuard.
                subprocess.call([*launcher(host), "ip", "link", "del", _tunnel(host)])
