# SPDX-License-Identifier: Apache-2.0
"""The published comparison."""

from __future__ import annotations

from ..convergence.suites import DILOCO, SPARSELOCO, STEEP_RAMP

FAST, SLOW = "1gbit:20ms", "100mbit:100ms"
SIZE = 60  # million parameters
COMPUTE_MS = 472  # 6 FLOP per parameter and token, 2^17 tokens per rank, 100 TFLOP/s
TARGETS = [4.0, 3.8, 3.7]

DDP = "method=dense lr=6e-3"
SCAPE = "lr=6e-3 buckets=3 ramp=0.5"
SPARSER_SCAPE = f"lr=6e-3 buckets=3 density=0.02 {STEEP_RAMP}"
# The peers end at a higher loss, so they get up to twice the steps.
RUNS = {
    FAST: [
        DDP,
        f"{DILOCO} overlap=1 steps=1000,2000",
        f"{SPARSELOCO} steps=1000,2000",
        f"{SCAPE} delay=1",
    ],
    SLOW: [
        f"{SPARSELOCO} steps=2000",
        f"{SCAPE} delay=1",
        f"{DILOCO} overlap=1,8 steps=2000",
        f"{SPARSER_SCAPE} delay=1",
        DDP,
    ],
}
# This would take over four hours, so only so many steps are timed. The other link gives its losses.
SAMPLED = {SLOW: {DDP: 60}}
