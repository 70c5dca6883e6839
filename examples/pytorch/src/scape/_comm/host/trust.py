# SPDX-License-Identifier: Apache-2.0
"""Decides whom a job talks to: ranks that prove its secret, over links that are not open."""

from __future__ import annotations

import hmac
import os

from ... import _core
from .addresses import is_loopback

SECRET, JOB, TRUSTED = "SCAPE_SECRET", "SCAPE_JOB", "SCAPE_TRUSTED_NETWORK"
PROOF_BYTES = 16

# Both raise ValueError if the variable SCAPE_TRUSTED_NETWORK is invalid.
is_network_trusted, link_refusal = _core.is_network_trusted, _core.link_refusal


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
