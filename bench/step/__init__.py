# SPDX-License-Identifier: Apache-2.0
"""The step benchmark; see __main__.py."""

from __future__ import annotations

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "examples" / "pytorch"))  # for traffic.py
