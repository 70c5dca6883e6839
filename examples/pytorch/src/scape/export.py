# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.export` writes the final weights of a checkpoint as safetensors.

See docs/pytorch/checkpoints.md in the repository.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors import SafetensorError
from safetensors.torch import save_file

from ._checkpoints import pretrained
from ._checkpoints.final_weights import TIMEOUT, final_weights, trained_keys
from ._checkpoints.folder import CheckpointError, Folder, sync
from ._checkpoints.recovery import Recovery
from ._checkpoints.sites import Sites
from ._checkpoints.throttle import Throttle
from ._comm import standalone
from ._comm.error_text import without_prefix
from ._comm.side_channel import SideChannel
from ._comm.transport import HOST


def _write_file(weights: Mapping[str, torch.Tensor], path: Path, step: int) -> None:
    """Like safetensors' save_model(), it writes tied tensors once, and names the others."""
    first = {id(tensor): key for key, tensor in reversed([*weights.items()])}
    tied = {key: first[id(tensor)] for key, tensor in weights.items() if first[id(tensor)] != key}
    tensors, taken = {}, set[int]()
    for key in weights.keys() - tied.keys():
        address = weights[key].untyped_storage().data_ptr()
        tensors[key] = weights[key].clone() if address in taken else weights[key]
        taken.add(address)
    save_file(tensors, path, {**tied, "format": "pt", "step": str(step)})


def _export(args: argparse.Namespace) -> str:
    alone = standalone.connect(dist.HashStore(), 0, 1, HOST, TIMEOUT, address="127.0.0.1")
    sites = Sites(SideChannel(alone, HOST), Folder(args.folder), Throttle())
    recovery = Recovery(sites, args.step, is_exact=args.step is not None)
    if recovery.key is None or args.step not in (None, recovery.key[1]):
        which = "" if args.step is None else f" of step {args.step}"
        raise CheckpointError(f"{sites.folder.path} has no usable checkpoint{which}")
    saved, step, output = recovery.opened(), recovery.key[1], Path(args.output)
    modules, configs = (saved.header(saved.ranks[0])[key] for key in ("modules", "configs"))
    if (name := args.name or next(iter(modules), "")) not in modules:
        raise CheckpointError(f"the checkpoint has no module {name!r}, only {modules}")
    weights, config = final_weights(saved, name), configs.get(name, {})
    is_folder = args.output.endswith(os.sep) or output.is_dir()
    if is_folder:
        output.mkdir(parents=True, exist_ok=True)
    folder = output if is_folder else output.parent
    with tempfile.TemporaryDirectory(".tmp", ".", folder) as draft:
        if is_folder and "adapter" not in config:
            pretrained.save_model(weights, config, Path(draft))
        else:
            file = Path(draft, pretrained.ADAPTER_FILE if is_folder else output.name)
            if file.name == pretrained.ADAPTER_FILE:
                weights = pretrained.adapter_in(weights, config, trained_keys(saved, name))
            if is_folder:
                Path(draft, "adapter_config.json").write_text(config["config"])
            _write_file(weights, file, step)
        for file in sorted(Path(draft).iterdir()):
            sync(file)
            file.replace(folder / file.name)
    sync(folder)
    return f"wrote {len(weights)} tensors of step {step} to {args.output}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        "python -m scape.export",
        description="Writes a checkpoint's weights as deliver() would leave them.",
    )
    parser.add_argument("folder", help="the folder of scape.Checkpoints, at any one site")
    parser.add_argument(
        "output",
        help=f"a file such as model.safetensors; {pretrained.ADAPTER_FILE} for an adapter alone; "
        "or a folder, ending in /, for from_pretrained()",
    )
    parser.add_argument("--step", type=int, help="by default, the newest checkpoint")
    parser.add_argument("--name", help="the module's name in the state; by default, the first one")
    args = parser.parse_args(arguments)
    try:
        print(_export(args))
    except (CheckpointError, ImportError, ValueError) as error:
        sys.exit(f"scape: {without_prefix(error)}")
    except (OSError, SafetensorError) as error:
        sys.exit(f"scape: cannot write {args.output}: {error}")


if __name__ == "__main__":
    main()
