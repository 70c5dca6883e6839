# SPDX-License-Identifier: Apache-2.0
"""In place of `-m torchtitan.train` on a machine without a GPU. It takes the same arguments, such
as "--module" and "--config".
"""

import os
import runpy
import sys

os.environ.update(CUDA_VISIBLE_DEVICES="", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")

import cpu_shim  # noqa: E402
import plain_kernels  # noqa: E402

cpu_shim.install()
plain_kernels.install()
sys.path.insert(0, os.getcwd())  # as `python -m` does
runpy.run_module("torchtitan.train", run_name="__main__")
