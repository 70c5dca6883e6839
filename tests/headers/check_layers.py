#!/usr/bin/env python3
# SPDX-License-Identifier: Apache-2.0
"""Checks the #include lines of the library against its layers.

check_layers.py <include folder> [<folder of a binding>]. docs/architecture.md states the rules.
"""

import re
import sys
from fnmatch import fnmatch
from pathlib import Path

# Lowest first. A header is in the layer of the first pattern that matches its path without suffix.
LAYERS = {
    "base": "config version error limits float16 span wire workspace detail/base/*",
    "layout and contexts": "layout tensor_boundaries concepts context/* bitmask/view update_rule "
    "pipeline/* detail/host/background "
    "detail/cuda/threaded_background "
    "detail/*/runtime detail/cuda/fault_flags detail/cuda/float16 detail/cuda/launch "
    "detail/cuda/failure_flag detail/cuda/mapped_memory detail/cuda/nvtx detail/cuda/seal "
    "synchronize",
    "communicators": "comm/gloo comm/host_staged comm/mpi comm/nccl comm/self comm/threads "
    "comm/typed_operations detail/comm/* gather hierarchy hierarchy/*",
    "masks": "detail/arithmetic/block_* detail/arithmetic/mask* detail/arithmetic/topk_key "
    "detail/arithmetic/verdict",
    "messages": "detail/arithmetic/message_set detail/arithmetic/outliers "
    "detail/arithmetic/replica detail/arithmetic/residual",
    "update": "detail/arithmetic/*",
    "passes": "detail/host/* detail/cuda/*",
    "collectives": "detail/primitives/*transfer* detail/primitives/chunked_exchange "
    "detail/primitives/collective_checks detail/primitives/trailer",
    "primitives": "packed_bitmask bitmask/* global_mask partitioned_topk_mask sparse_* "
    "moment_state lagged_mask_allgather collective_handle rebuild_schedule single_buffer_* "
    "direction_damping step_buffers detail/primitives/*",
    "geometry": "detail/geometry/*",
    "options": "optim/options optim/recipe",
    "checkpoint formats": "detail/checkpoint/* checkpoint_set",
    "optimizer state": "detail/optimizer/*",
    "step": "detail/step/*",
    "regrouping": "detail/regroup/* regroup",
    "optimizers": "optim/*",
    "embedding": "detail/embedding/*",
    "checkpoint directory": "checkpoint detail/directory/*",
    "umbrella and C interface": "scape detail/c/*",
}


def stem(header):
    return header.rsplit(".", 1)[0]


def layer_of(header):
    for layer, patterns in LAYERS.items():
        if any(fnmatch(stem(header), pattern) for pattern in patterns.split()):
            return layer
    return None


def reachable(includes, header):
    found, pending = set(), [header]
    while pending:
        new = set(includes.get(pending.pop(), ())) - found
        found |= new
        pending += new
    return found


def problems(includes):
    order = list(LAYERS)
    for header, included in includes.items():
        own = layer_of(header)
        if own is None:
            yield f"{header} is in no layer"
            continue
        for other in included:
            if other not in includes:
                yield f"{header} includes {other}, which does not exist"
            elif (layer := layer_of(other)) and order.index(layer) > order.index(own):
                yield f"{header} ({own}) includes {other} ({layer}), which is above it"
        if header in reachable(includes, header):
            yield f"{header} is in a cycle"
        if own == "collectives":
            for other in sorted(reachable(includes, header)):
                if layer_of(other) == "update" or stem(other) == "update_rule":
                    yield f"{header} reaches {other}; collectives know nothing of the update"


def binding_problems(folder):
    for path in sorted(folder.iterdir()):
        for header in re.findall(r"^#include <scape/(detail/.*?)>", path.read_text(), re.M):
            if header != "detail/embedding/interface.hpp":
                yield f"{path} includes {header}; a binding gets only embedding/interface.hpp"


def main():
    root = Path(sys.argv[1]) / "scape"
    includes = {
        str(path.relative_to(root)): re.findall(r"^#include <scape/(.*?)>", path.read_text(), re.M)
        for path in sorted(root.rglob("*"))
        if path.is_file()
    }
    found = list(problems(includes))
    for folder in sys.argv[2:]:
        found += binding_problems(Path(folder))
    print("\n".join([*found, f"{len(includes)} headers, {len(found)} problems"]))
    return 1 if found or not includes else 0


if __name__ == "__main__":
    sys.exit(main())
