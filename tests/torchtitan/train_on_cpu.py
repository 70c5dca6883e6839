# SPDX-License-Identifier: Apache-2.0
"""In place of `-m torchtitan.train` on a machine without a GPU. It takes the same arguments, such
as "--module" and "--config".
"""

import os
import runpy
import sys

import cpu_shim  # noqa: F401

sys.path.insert(0, os.getcwd())  # as `python -m` does
runpy.run_module("torchtitan.train", run_name="__main__")
