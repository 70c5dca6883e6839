# SPDX-License-Identifier: Apache-2.0
"""The experiment of the paper on basis rotation; see __main__.py."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples" / "pytorch" / "paci"))
