# SPDX-License-Identifier: Apache-2.0
"""Decides whom a job talks to: ranks that prove its secret, over links that are not open."""

from __future__ import annotations

import hmac
import ipaddress
import os
from collections.abc import Iterable

from .addresses import is_loopback

SECRET, JOB, TRUSTED = "SCAPE_SECRET", "SCAPE_JOB", "SCAPE_TRUSTED_NETWORK"
PROOF_BYTES = 16
LONG_SECONDS = 0.005  # A link with such a round trip is taken to leave the data centre.
_NOT_PUBLIC = [
    ipaddress.ip_network(each)
    for each in (
        *("127.0.0.0/8", "::1/128"),  # loopback
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"),  # private, unique-local
        "100.64.0.0/10",  # shared
        *("169.254.0.0/16", "fe80::/10"),  # link-local
    )
]


class Secret:
    """The key with which a job's ranks sign. It depends on the shared secret and on the job's name,
    which default to SCAPE_SECRET and SCAPE_JOB. Both may be empty."""

    def __init__(self, secret: str | None = None, job: str | None = None) -> None:
        secret = os.environ.get(SECRET, "") if secret is None else secret
        job = os.environ.get(JOB, "") if job is None else job
        self.is_set = bool(secret)
        self._key = hmac.digest(os.fsencode(secret), os.fsencode(job), "sha256")

    def expect_for(self, address: str) -> None:
        """Raises ValueError if the secret is empty, and `address` is not loopback."""
        if not (self.is_set or is_loopback(address)):
            raise ValueError(
                f"scape: ranks that meet on {address} must prove a shared secret. Make one with "
                f"`openssl rand -hex 32`, and export it as {SECRET} on all hosts"
            )

    def sign(self, *parts: str | int | bytes) -> bytes:
        return hmac.digest(self._key, ascii(parts).encode(), "sha256")[:PROOF_BYTES]

    def has_signed(self, proof: bytes, *parts: str | int | bytes) -> bool:
        return hmac.compare_digest(proof, self.sign(*parts))

    def only_for(self, purpose: str) -> Secret:
        """Returns a secret whose proofs are valid for no other purpose."""
        return Secret(self.sign("purpose", purpose).hex(), "")


def is_public(address: str) -> bool:
    parsed = ipaddress.ip_address(address.partition("%")[0])
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    return not any(parsed in network for network in _NOT_PUBLIC)


def is_network_trusted() -> bool:
    """Raises ValueError if the environment variable SCAPE_TRUSTED_NETWORK is invalid."""
    if (value := os.environ.get(TRUSTED) or "0") not in ("0", "1"):
        raise ValueError(f"the environment variable {TRUSTED} is {value!r}, expected 0 or 1")
    return value == "1"


def link_refusal(ends: Iterable[str], round_trip: float, is_trusted: bool) -> str | None:
    """Says why no state may cross a link between the addresses `ends`, or returns None."""
    public = next(filter(is_public, ends), None)
    if public is None or round_trip < LONG_SECONDS or is_trusted:
        return None
    return (
        f"the link to the public address {public} has a round trip of {1e3 * round_trip:.0f} ms, "
        "so the weights would cross the internet unencrypted. Use the addresses of a VPN, or "
        f"export {TRUSTED}=1 on all hosts if nobody else can read this network"
    )
