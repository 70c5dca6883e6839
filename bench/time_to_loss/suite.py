# SPDX-License-Identifier: Apache-2.0
"""The published comparison."""

from __future__ import annotations

from ..convergence.suites import (
    ADAPTIVE,
    ADAPTIVE_MUON,
    DILOCO,
    MULOCO,
    RECOMMENDED,
    RECOMMENDED_SLOW_LINK,
    SPARSELOCO,
)

FAST, SLOW = "1gbit:20ms", "100mbit:100ms"
CHANGING = "1gbit,100mbit,1gbit:20ms"
SIZE = 60  # million parameters
COMPUTE_MS = 472  # 6 FLOP per parameter and token, 2^17 tokens per rank, 100 TFLOP/s
# Five iterations take 30 FLOP per parameter and column, if all matrices are square and 768 wide.
NEWTON_SCHULZ_MS = 14
TARGETS = [4.0, 3.8, 3.7]

SEED = "seed=5"  # No option was chosen on this seed.
DDP = f"method=dense lr=6e-3 steps=800 {SEED}"
# scape runs with `overlap_backward=True`, which gives this small model one bucket.
SCAPE = f"buckets=1 {SEED}"
AS_IN_README = f"{SCAPE} {RECOMMENDED} lr=6e-3 steps=800"
MUON = f"{ADAPTIVE_MUON} lr=2.4e-2 {SEED}"
# Each schedule is so long that it ends a little below the last target on seed 1. SparseAdamW's
# with the adaptive recipe are the fastest of two or three lengths on this seed.
RUNS = {
    FAST: [
        DDP,
        f"{MULOCO} overlap=1 steps=1000 {SEED}",
        f"{MUON} steps=520",
        f"{SCAPE} {ADAPTIVE} lr=6e-3 steps=800",
        AS_IN_README,
        f"{DILOCO} overlap=1 steps=2000 {SEED}",
        f"{SPARSELOCO} steps=1600 {SEED}",
    ],
    SLOW: [
        DDP,
        f"{MULOCO} overlap=8 steps=1300 {SEED}",
        f"{MUON} steps=700",
        f"{SPARSELOCO} steps=1600 {SEED}",
        f"{SCAPE} {ADAPTIVE} lr=6e-3 steps=900",
        f"{SCAPE} {RECOMMENDED_SLOW_LINK} lr=1.2e-2 steps=900",
        f"{DILOCO} overlap=8 steps=2400 {SEED}",
        AS_IN_README,
    ],
    CHANGING: [f"{SCAPE} {ADAPTIVE} lr=6e-3 steps=800"],
}
# DDP would take over three hours on the slow link, so only this many steps are timed there.
# Its run on the other link gives the losses.
SAMPLED = {SLOW: {DDP: 60}}
