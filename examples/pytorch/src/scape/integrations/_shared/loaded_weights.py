# SPDX-License-Identifier: Apache-2.0
"""Completes a model that Trainer has loaded from Transformers' own files.

save_pretrained() gives some weights the names of the Hub, such as Pythia's output layer. Trainer
loads the file without renaming them back, so they keep their initial values.
"""

import copy
from typing import Any

import torch
import transformers


def restore_renamed(model: torch.nn.Module, result: Any, folder: str) -> list[str]:
    """Takes what load_state_dict() has returned. Returns the trained weights that still lack."""
    tensors, missing = model.state_dict(keep_vars=True), {*result.missing_keys}
    missing -= {*(getattr(model, "_keys_to_ignore_on_save", None) or ())}
    loaded = {id(tensor) for key, tensor in tensors.items() if key not in missing}
    trained = (key for key in missing if getattr(tensors.get(key), "requires_grad", False))
    lacking = {key for key in trained if id(tensors[key]) not in loaded}
    if lacking and result.unexpected_keys and isinstance(model, transformers.PreTrainedModel):
        how = {"config": copy.deepcopy(model.config), "dtype": model.dtype}
        saved, report = type(model).from_pretrained(folder, **how, output_loading_info=True)
        found = missing - {*report["missing_keys"]}
        model.load_state_dict({k: t for k, t in saved.state_dict().items() if k in found}, False)
        lacking -= found
    return sorted(lacking)
