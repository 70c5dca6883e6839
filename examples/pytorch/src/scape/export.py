# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.export` writes the final weights of a checkpoint as safetensors.

See docs/pytorch/checkpoints.md in the repository.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file

from ._checkpoints.final_weights import final_weights, newest_intact
from ._checkpoints.folder import CheckpointError, Folder
from ._checkpoints.saved import SavedCheckpoint


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        "python -m scape.export",
        description="Writes a checkpoint's weights as deliver() would leave them.",
    )
    parser.add_argument("folder", help="the folder of scape.Checkpoints, at any one site")
    parser.add_argument("output", type=Path, help="the file to write, such as model.safetensors")
    parser.add_argument("--step", type=int, help="by default, the newest checkpoint")
    parser.add_argument("--name", help="the module's name in the state; by default, the first one")
    args = parser.parse_args(arguments)
    try:
        key = newest_intact(folder := Folder(args.folder), args.step)
        weights = final_weights(SavedCheckpoint(folder, key), args.name)
        draft = args.output.with_name(f".{args.output.name}.tmp")
        save_file(weights, draft, {"format": "pt", "step": str(key[1])})
        draft.replace(args.output)
    except CheckpointError as error:
        sys.exit(str(error))
    except (OSError, SafetensorError) as error:
        sys.exit(f"scape: cannot write {args.output}: {error}")
    print(f"wrote {len(weights)} tensors of step {key[1]} to {args.output}")


if __name__ == "__main__":
    main()
